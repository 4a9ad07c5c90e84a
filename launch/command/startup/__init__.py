"""The folder that ``ftrain launch --attach`` puts into a command's PYTHONPATH.

- ``sitecustomize.py``: Python runs it at start-up, and it installs ``launch/command/hooks.py``.
"""
