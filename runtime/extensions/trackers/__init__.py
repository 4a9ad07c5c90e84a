"""Keeps a script's experiment trackers on one run over all restarts.  Imports none of them."""
