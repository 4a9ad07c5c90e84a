"""Compares the first updates after a resize with those before it, and lets a schedule overrun."""
