"""Shortens restarts: ranks that stay alive, warm spares, caches and skipped initialization."""
