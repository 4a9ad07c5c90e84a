"""Finds values that carry over between steps and are in no snapshot."""
