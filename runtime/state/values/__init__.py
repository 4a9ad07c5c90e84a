"""Reads the script's live values without running its code: has one changed, and its digest."""
