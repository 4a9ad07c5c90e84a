"""Seeds a new rank's global generators before its script runs.

A restart runs the script's set-up again, and a split or shuffle in it must come out the same.  The
seeds therefore follow from the run's seed, the replica group and the rank, and not from the attempt
or the node.  A script that sets its own seeds replaces them.
"""

from __future__ import annotations

import hashlib
import random
import secrets
import sys

from ftrain.comms.environment import launch_context, rank_environment


def seed_rank() -> None:
    """Seed Python, NumPy and torch, once the rank has its environment."""
    context = launch_context()
    seed = context.formation.seed if context else secrets.randbits(48)
    group, rank = (context.config.fleet.group, rank_environment().rank) if context else (0, 0)

    def seed_for(library: str) -> int:
        # All three use the same algorithm, so each needs a seed of its own.  NumPy and torch use
        # 32 bits of it: adding the rank, unlike hashing it, rules out two equal ranks.
        digest = hashlib.sha256(f"{seed} {max(0, group)} {library}".encode()).digest()
        return (int.from_bytes(digest[:4]) + rank) % 2**32

    random.seed(seed_for("python"))
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed(seed_for("numpy"))
    if (torch := sys.modules.get("torch")) is not None:
        torch.manual_seed(seed_for("torch"))  # the GPUs' too, once the script initializes CUDA
