"""``ftrain selftest``, which trains a built-in model through faults on the user's GPUs and hosts.

Read ``run.py`` first. It launches ``job.py`` twice, and ``checks.py`` then judges the event logs
against ``scenarios.py``. The command line is in ``launch/cli/selftest.py``.

The test:

- ``run.py``: the whole sequence: meet the other hosts, probe, launch, judge and clean up.
- ``scenarios.py``: the scenarios, and the configuration of the launches.
- ``job.py``: the training script, a small FSDP2 model.
- ``checks.py``: decides from the logs whether each scenario passed.
- ``results.py``: what the processes record, and the report that ``--json`` prints.
- ``bucket.py``: writes, reads and deletes an object in ``checkpoint.remote``.
- ``hosts.py``: connects the hosts' commands, and keeps them in step.
- ``phases.py``: runs one command on every host.
- ``directories.py``: the self-test's own run and checkpoint directories.

Measurements:

- ``probe.py``: finds a host's devices and measures its rates, in a separate process.
- ``hardware.py``: reads the GPUs and InfiniBand ports.
- ``rdma.py``: checks that NCCL could use the InfiniBand and RoCE ports.
- ``network.py``: measures snapshot traffic between the hosts.
- ``pinned_exit.py``: times the exit of a killed process that has pinned memory.
"""
