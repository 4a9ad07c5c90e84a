"""Lets torchrun's ranks share a GPU, in the tests for which tests/gpu/conftest.py says so."""

import os

NCCL = {"NCCL_NET": "Socket", "NCCL_SOCKET_IFNAME": "lo", "NCCL_MAX_CTAS": "2"}
NCCL |= {"NCCL_MNNVL_ENABLE": "0", "NCCL_NVLS_ENABLE": "0"}


def place_torchrun_rank():
    """In a rank that torchrun has started, do by hand what ``--share-gpu`` does."""
    variables = os.environ
    by_ftrain = "FTRAIN_CONTEXT" in variables or "FTRAIN_WATCH" in variables
    if "TORCHELASTIC_RUN_ID" in variables and not by_ftrain:
        first = variables.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
        variables.update(NCCL, NCCL_HOSTID=f"rank{variables['RANK']}", CUDA_VISIBLE_DEVICES=first)
        variables.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
