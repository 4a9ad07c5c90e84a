"""Describes where the job runs: a host's devices, its Slurm allocation and its cloud.

- ``devices.py``: a rank's GPU and NUMA binding, as torchrun's options set them.
- ``hardware.py``: reads GPUs from NVML, and InfiniBand ports from sysfs.
- ``preemption.py``: how a cloud's notice reaches the agent and the coordinator.
- ``slurm.py``: describes the launch's Slurm allocation.
"""
