"""Which ranks run which stage, and their process groups."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ftrain.comms.errors import SessionError

_LENGTH, _SHORT = 12, 244  # bytes: a value's length, and a value that one collective carries


class Ranks:
    """Ranks as a grid of stages and replicas.

    Rank ``r`` runs stage ``r % stages``.  If ``consecutive``, it runs stage ``r // replicas``, so
    that the ranks of one node hold one stage.
    """

    def __init__(self, stages: int | None, *, consecutive: bool) -> None:
        self.own = dist.get_rank() if dist.is_initialized() else 0
        self.count = count = dist.get_world_size() if dist.is_initialized() else 1
        self.stages = count if stages is None else stages
        if not isinstance(self.stages, int) or self.stages < 1 or count % self.stages:
            raise SessionError(f"Pipeline(stages={stages!r}) must divide the {count} ranks")
        self.replicas = size = count // self.stages
        self.consecutive = consecutive and size > 1 and self.stages > 1
        self.of_stage = [
            range(s * size, (s + 1) * size) if self.consecutive else range(s, count, self.stages)
            for s in range(self.stages)
        ]
        self.stage = next(s for s, ranks in enumerate(self.of_stage) if self.own in ranks)
        self.replica = self.of_stage[self.stage].index(self.own)
        self._groups: dict[tuple[int, ...], dist.ProcessGroup | None] = {}
        self.pipeline = [self.group(self.at(range(self.stages), [r])) for r in range(size)][
            self.replica
        ]
        """The group of this replica's stages, in their order."""
        self.peers = [self.group(tuple(ranks)) for ranks in self.of_stage][self.stage]
        """The group of this stage's replicas, if there are several."""

    def at(self, stages: Iterable[int], replicas: Collection[int] = ()) -> tuple[int, ...]:
        """The ranks of these stages, in these replicas or else in all."""
        chosen = replicas or range(self.replicas)
        return tuple(sorted(self.of_stage[s][r] for s in stages for r in chosen))

    def group(self, ranks: tuple[int, ...]) -> dist.ProcessGroup | None:
        """The process group of ``ranks``; None for one or all.  All must ask in the same order."""
        if ranks not in self._groups:
            self._groups[ranks] = dist.new_group(ranks) if 1 < len(ranks) < self.count else None
        return self._groups[ranks]

    def gather(self, own: Tensor) -> Tensor:
        """Every rank's tensor, indexed by replica and stage."""
        rows = self._gather(own)
        if self.consecutive:
            return rows.view(self.stages, self.replicas, *own.shape).transpose(0, 1)
        return rows.view(self.replicas, self.stages, *own.shape)

    def gather_values(self, value: Any, device: torch.device) -> list[Any]:
        """Every rank's JSON value, by rank.  It waits for the device."""
        text = json.dumps(value)
        if self.count == 1:
            return [json.loads(text)]

        def exchange(size: int) -> list[bytes]:
            data = bytearray(f"{len(text):{_LENGTH}}{text[:size]:{size}}".encode())
            own = torch.frombuffer(data, dtype=torch.uint8).to(device)
            return [row.tobytes() for row in self._gather(own).cpu().numpy()]

        rows = exchange(_SHORT)
        if (longest := max(int(row[:_LENGTH]) for row in rows)) > _SHORT:
            rows = exchange(longest)
        return [json.loads(row[_LENGTH:]) for row in rows]

    def _gather(self, own: Tensor) -> Tensor:
        if self.count == 1:
            return own[None]
        rows = own.new_empty((self.count, *own.shape))
        dist.all_gather(list(rows), own)
        return rows
