"""Messages, channels, membership, ring collectives, fleets, stores and shared utilities."""
