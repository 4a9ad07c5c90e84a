"""What processes record for others to read."""
