"""Which ranks run which stage, and their process groups."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ftrain.comms.errors import SessionError

# A JSON value is gathered as its length in decimal digits, followed by its padded text.
_LENGTH_BYTES = 12
_FIRST_TEXT_BYTES = 244  # a longer text takes a second collective


class Ranks:
    """Ranks as a grid of stages and replicas.

    Rank ``r`` runs stage ``r % stages``.  If ``consecutive``, it runs stage ``r // replicas``, so
    that the ranks of one node hold one stage.  The constructor is a collective.

    Attributes:
        own: this rank.
        count: the world size.
        of_stage: the ranks of each stage, in the order of the replicas.
        pipeline: the process group of this replica's stages, in their order.
        peers: the process group of this stage's replicas.  See :meth:`group` for None.
    """

    def __init__(self, stages: int | None, *, consecutive: bool) -> None:
        self.own = dist.get_rank() if dist.is_initialized() else 0
        count = dist.get_world_size() if dist.is_initialized() else 1
        self.count = count
        self.stages = count if stages is None else stages
        if not isinstance(self.stages, int) or self.stages < 1 or count % self.stages:
            raise SessionError(f"Pipeline(stages={stages!r}) must divide the {count} ranks")
        size = count // self.stages
        self.replicas = size
        self.consecutive = consecutive and size > 1 and self.stages > 1
        self.of_stage = [
            range(s * size, (s + 1) * size) if self.consecutive else range(s, count, self.stages)
            for s in range(self.stages)
        ]
        self.stage = next(s for s, ranks in enumerate(self.of_stage) if self.own in ranks)
        self.replica = self.of_stage[self.stage].index(self.own)

        # torch requires every rank to create every group, also those that it is not in.
        self._groups: dict[tuple[int, ...], dist.ProcessGroup | None] = {}
        replica_groups = [self.group(self.at(range(self.stages), [r])) for r in range(size)]
        stage_groups = [self.group(tuple(ranks)) for ranks in self.of_stage]
        self.pipeline = replica_groups[self.replica]
        self.peers = stage_groups[self.stage]

    def at(self, stages: Iterable[int], replicas: Collection[int] = ()) -> tuple[int, ...]:
        """Return the sorted ranks of ``stages`` in ``replicas``, or in all if that is empty."""
        chosen = replicas or range(self.replicas)
        return tuple(sorted(self.of_stage[s][r] for s in stages for r in chosen))

    def group(self, ranks: tuple[int, ...]) -> dist.ProcessGroup | None:
        """Return the process group of ``ranks``; None for a single rank, and for all ranks.

        The first call creates the group, so all ranks must ask for new groups in the same order.
        """
        if ranks not in self._groups:
            # A rank outside the group gets a placeholder, which it never uses.
            created: Any = dist.new_group(ranks) if 1 < len(ranks) < self.count else None
            self._groups[ranks] = created
        return self._groups[ranks]

    def gather(self, own: Tensor) -> Tensor:
        """All-gather the tensor ``own``.  The result is indexed by replica and stage."""
        rows = self._gather(own)
        if self.consecutive:
            return rows.view(self.stages, self.replicas, *own.shape).transpose(0, 1)
        return rows.view(self.replicas, self.stages, *own.shape)

    def gather_values(self, value: Any, device: torch.device) -> list[Any]:
        """All-gather a JSON value into a list by rank.  The host waits for ``device``."""
        text = json.dumps(value)
        if self.count == 1:
            return [json.loads(text)]

        def exchange(size: int) -> list[bytes]:
            data = bytearray(f"{len(text):{_LENGTH_BYTES}}{text[:size]:{size}}".encode())
            own = torch.frombuffer(data, dtype=torch.uint8).to(device)
            return [row.tobytes() for row in self._gather(own).cpu().numpy()]

        rows = exchange(_FIRST_TEXT_BYTES)
        longest = max(int(row[:_LENGTH_BYTES]) for row in rows)
        if longest > _FIRST_TEXT_BYTES:
            rows = exchange(longest)
        return [json.loads(row[_LENGTH_BYTES:]) for row in rows]

    def _gather(self, own: Tensor) -> Tensor:
        """All-gather ``own`` into one tensor, indexed by rank."""
        if self.count == 1:
            return own[None]
        rows = own.new_empty((self.count, *own.shape))
        dist.all_gather(list(rows), own)
        return rows
