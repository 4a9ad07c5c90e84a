"""What happens in a run of the simulated fleet."""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass
class Options:
    """What may happen in a run. Chances are per tick."""

    members: int = 4
    width: int = 1
    members_min: int = 1
    ticks: int = 300
    kill: float = 0.006
    stop: float = 0.004
    isolate: float = 0.003
    unreachable: float = 0.002
    cut: float = 0.006
    kill_coordinator: float = 0.004
    uplink_cut: float = 0.01
    replay: float = 0.02
    join: float = 0.02
    leave: float = 0.004
    rounds: bool = False  # members do one operation after the other, of each tag one in a round
    reorder: float = 0.01
    slow_disk: float = 0.004
    clock_jump: float = 0.004

    @classmethod
    def drawn(cls, rng: random.Random) -> Options:
        options = cls(
            members=rng.randint(1, 6),
            width=rng.choice((1, 1, 1, 2)),
            members_min=rng.choice((1, 1, 2, 3)),
        )
        for name in ("kill", "stop", "isolate", "unreachable", "cut", "kill_coordinator"):
            setattr(options, name, getattr(options, name) * rng.choice((0, 1, 1, 4)))
        for name in ("uplink_cut", "replay", "join", "leave", "reorder", "slow_disk", "clock_jump"):
            setattr(options, name, getattr(options, name) * rng.choice((0, 1, 1, 3)))
        return options
