"""The restart check: fingerprints of each step, and their comparison when a step is repeated."""
