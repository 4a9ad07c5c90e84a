"""Runs a script in an idle spare, and leaves the process able to run it again as another rank."""
