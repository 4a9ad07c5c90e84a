"""Takes a rank through its steps, and saves, restores and rolls back the state between them."""
