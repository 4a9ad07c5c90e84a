"""Checkpoints on a file system: writing, publishing, listing and deleting."""
