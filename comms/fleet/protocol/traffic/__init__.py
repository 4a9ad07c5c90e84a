"""Pure traffic logic: ring order, link probing and striping over paths."""
