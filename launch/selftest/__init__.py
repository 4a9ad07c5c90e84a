"""``ftrain selftest``: trains a built-in model through faults on the user's devices and hosts."""
