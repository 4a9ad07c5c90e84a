"""Writes random tokens to tokens.npy. Despite its name, OLMo-core wants it without a header."""

import numpy as np

np.random.default_rng(0).integers(2, 256, 100_000, dtype=np.uint16).tofile("tokens.npy")
