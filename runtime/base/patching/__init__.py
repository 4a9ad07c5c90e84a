"""The registry of all that ftrain changes in a rank's process.  It imports no torch."""
