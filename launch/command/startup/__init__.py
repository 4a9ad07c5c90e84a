"""The folder that a command gets in its PYTHONPATH."""
