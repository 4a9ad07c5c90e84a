"""Turns config files and overrides into a validated configuration; imports no torch."""
