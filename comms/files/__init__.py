"""Small files."""
