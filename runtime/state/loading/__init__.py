"""Copies saved bytes into live tensors, verifies them, and keeps restoring ranks in step."""
