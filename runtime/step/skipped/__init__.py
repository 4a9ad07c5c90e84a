"""Skips a step in a loop that fetches its own batches.

A loop without ``data=`` has to run its body in a skipped step, because only that fetches the batch.
Meanwhile ``runtime/state/tensors/write_guard.py`` drops writes to the weights.

- ``dry_runs.py``: runs the body, and checks that the skipped batch does not come again.
- ``frozen.py``: lets only the RNG and the script's cursor into its data advance.
"""
