"""Follows a node's rebuild, restore and checkpoint write, for the job's waits."""

from __future__ import annotations

from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import Transfer, TransferKind
from ftrain.comms.protocol.waits import TransferMeter
from ftrain.launch.agent.ranks import RankGroup
from ftrain.snapshot.protocol.messages import FlushProgress, RebuildProgress


class NodeTransfers:
    """:attr:`rebuild` and :attr:`write` are the snapshot manager's newest reports of open work."""

    def __init__(self) -> None:
        self.rebuild: RebuildProgress | None = None
        self.write: FlushProgress | None = None
        self._meters = {kind: TransferMeter(kind) for kind in TransferKind}

    def sample(self, group: RankGroup | None, now_s: float) -> tuple[Transfer, ...]:
        """The long transfers that are under way; ``group`` is None unless ranks are running."""
        pages = [rank.page for rank in group.ranks] if group and not group.stepped else []
        restoring = [page for page in pages if not page[Word.RESTORED_NS]]
        if not restoring:
            self.rebuild = None
        total = sum(page[Word.RESTORE_TOTAL_BYTES] for page in pages)
        left = sum(max(0, p[Word.RESTORE_TOTAL_BYTES] - p[Word.RESTORE_BYTES]) for p in restoring)
        counts = {
            TransferKind.REBUILD: _counts(self.rebuild),
            TransferKind.READ: (0, 0) if self.rebuild else (max(0, total - left), total),
            TransferKind.WRITE: _counts(self.write),
        }
        found = (meter.sample(*counts[kind], now_s) for kind, meter in self._meters.items())
        return tuple(filter(None, found))


def _counts(progress: RebuildProgress | FlushProgress | None) -> tuple[int, int]:
    return (progress.done_bytes, progress.total_bytes) if progress else (0, 0)
