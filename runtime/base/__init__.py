"""The runtime's lowest layer: patches, process groups, and facts about the rank's process.

The runtime can't import the launcher, and reaches it through ``rank_process.py``.  Only
``process_group.py`` detects torch.distributed's backends.

- ``rank_process.py``: the link to the launcher, and whether the process has a Session.
- ``attempts.py``: which attempt the script is in, and why it was restarted.
- ``failures.py``: finds the error behind a script's failure, even if a wrapper has replaced it.
- ``transient_errors.py``: recognizes errors that can pass, such as a server's outage.
- ``stop_signals.py``: makes the exit code 75 if a script ends its own loop after a stop signal.
- ``notices.py``: warnings that may come before a Session exists.
- ``unchecked.py``: words for the checks that a launch has turned off.
- ``own_steps.py``: the steps that messages name, which each run and trainer counts from 0.
- ``process_group.py``: backends, the store, aborted collectives, and recognizing a peer's failure.
- ``agreement.py``: small decisions of all ranks, which need no collective.
- ``collective_kernels.py``: intercepts collectives with kernels on torch's ``c10d`` operators.
- ``nccl_retries.py``: NCCL's retry time, which ``recovery/protocol/timeouts.py`` adds to timeouts.
- ``patching/``: the registry of all that ftrain changes in the process.
"""
