"""Two-phase commit of checkpoints: every node writes its files, then a manifest is published."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ftrain.comms.protocol.messages import NodeReport, Notice, VersionId
from ftrain.comms.protocol.quorum import Tally
from ftrain.recovery.protocol.membership.effects import Announce, Publish
from ftrain.recovery.protocol.membership.roster import name_some

_WARNING_TICKS = 1200  # between two warnings about failed checkpoints
_TRIES = 6  # for one checkpoint while training runs


class FlushRound:
    """Collects the nodes' answers to one FLUSH order.

    Each node writes the first version that it sees committed from ``target`` on, so nodes may
    differ; the round succeeds when one version is prepared by all, under this fence.
    ``age_ticks`` is the time since the last progress: a step towards the target, or bytes written.
    """

    def __init__(
        self,
        target: VersionId,
        fence: int,
        nodes: Sequence[int],
        margin: int = 0,
        attempt: int = 0,
        every: int = 0,
        *,
        full_copies: bool = False,
    ) -> None:
        self.target = target
        self.fence = fence
        self.attempt = attempt
        self.margin = margin  # boundaries that the target lay ahead; doubled for the next attempt
        self.every = every  # > 0: the target has to be a multiple of it
        self.full_copies = full_copies
        self.age_ticks = 0
        self.ended_ticks = 0  # since the ranks ended
        self.writing = False  # a node has written bytes
        self._reached = -1
        self._progress: dict[int, tuple[int, int]] = {}  # by node: incarnation, flush_progress
        self._tally = Tally(nodes)
        self._refusals: dict[int, str] = {}
        self.write_failed = False  # a node could not write: more than that the version was passed
        self._prepared: set[int] = set()

    def tick(self, reached: int, *, over: bool) -> None:
        """Advance the timeout once the ranks have ``reached`` the target or ended (``over``)."""
        if self._reached < min(reached, self.target.step):
            self._reached, self.age_ticks = reached, 0
        if over or not self.waits(reached):
            self.age_ticks += 1
        self.ended_ticks += over

    def waits(self, reached: int) -> bool:
        """Whether the target is a scheduled step that the ranks have not ``reached`` yet."""
        return bool(self.every) and reached < self.target.step

    def hear(self, report: NodeReport) -> None:
        """Take what a report says about this order; what it says about others does not count."""
        progress = report.incarnation, report.flush_progress
        if self._progress.setdefault(report.node, progress) != progress:
            self._progress[report.node], self.age_ticks = progress, 0
            self.writing = True
        if (report.flush, report.fence) != (self.target, self.fence):
            return
        if report.flush_attempt != self.attempt:
            return  # the answer to an earlier attempt at the same
        if report.refused:
            self._refusals[report.node] = report.refused
            self.write_failed = self.write_failed or report.write_failed
        for version in report.prepared:
            if version >= self.target:
                self._tally.vote(report.node, version)
                self._prepared.add(report.node)

    @property
    def answered(self) -> set[int]:
        """The nodes that have prepared something or refused."""
        return self._prepared | self._refusals.keys()

    def prepared(self) -> VersionId | None:
        """The newest version that all nodes prepared."""
        return self._tally.newest()

    def silence(self) -> str:
        """The error message that names the nodes which did not answer in time."""
        silent = sorted(self._tally.members - self.answered)
        nodes = name_some([f"node {node}" for node in silent], ", ")
        return f"{nodes} did not write step {self.target.step} in time (checkpoint.stall_timeout_s)"

    def failure(self) -> str:
        """Why no version can come of this round, in words; empty while one still may."""
        if self.prepared() is not None:
            return ""
        # A node refuses to write again what the last coordinator has published, but still votes.
        if self._refusals.keys() <= self._prepared < self._tally.members:
            return ""
        if self._refusals:
            return "; ".join(f"node {n}: {why}" for n, why in sorted(self._refusals.items()))
        if self._tally.members <= self._prepared:
            return "the nodes wrote different snapshots"
        return ""


@dataclass(slots=True)
class CheckpointRequest:
    """A request that stays open until its step, or a later one, is checkpointed."""

    waits: VersionId | None = None  # until there is time
    written: VersionId | None = None  # what is being written is for it

    def begin(self, at: VersionId) -> None:
        """Mark the requests up to ``at`` as being written."""
        self.waits, self.written = None, at

    def broken_off(self) -> None:
        """Reopen the request: the ranks are ending, so its checkpoint may never complete."""
        self.waits, self.written = self.waits or self.written, None

    def renew(self, at: VersionId) -> None:
        """Move an open request to ``at``, where a new epoch starts; it won't be made again."""
        self.waits = self.waits and at

    def fulfil(self, durable: VersionId) -> None:
        """Close the requests that the checkpoint ``durable`` satisfies."""
        if self.waits is not None and self.waits <= durable:
            self.waits = None
        self.written = None


class FailedWrites:
    """Rate-limits the warnings about failed checkpoints."""

    def __init__(self) -> None:
        self._failed = 0
        self._quiet_ticks = 0

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._quiet_ticks = max(0, self._quiet_ticks - 1)

    def warning(self, why: str) -> str:
        """Count a failure and return its warning, or "" if one was shown recently."""
        self._failed += 1
        if self._quiet_ticks:
            return ""
        self._quiet_ticks = _WARNING_TICKS
        count = f" ({self._failed} times so far)" if self._failed > 1 else ""
        return f"no checkpoint could be written{count}: {why}"


class CheckpointCommit:
    """Takes one checkpoint at a time from the nodes' writes to its publication.

    The membership machine decides when to checkpoint.  ``emit`` receives the effects.
    """

    def __init__(self, timeout_ticks: int, margin: int, emit: Callable[[object], None]) -> None:
        self.margin = margin  # steps by which a first attempt aims ahead of the ranks
        self.round: FlushRound | None = None  # the first phase
        self.publishing: Publish | None = None  # the second phase
        self.request = CheckpointRequest()
        self.awaited: VersionId | None = None  # no snapshot follows until it is checkpointed
        self.full_copies = False  # every node writes all of the replicated state
        self.error = ""  # why the last failed attempt failed
        self.timeout_ticks = timeout_ticks  # without progress
        self._emit = emit
        self._attempts = 0  # numbers the rounds of this process
        self._failures = 0  # of the current checkpoint
        self._failed_writes = FailedWrites()

    @property
    def is_open(self) -> bool:
        """Whether a checkpoint is asked for, or under way."""
        stages = (self.request.waits, self.awaited, self.round, self.publishing)
        return any(stage is not None for stage in stages)

    def tick(self, reached: int, ranks_done: Callable[[], bool]) -> None:
        """Advance the timeouts; the ranks have come to step ``reached``."""
        if self.round is not None:
            self.round.tick(reached, over=ranks_done())
        self._failed_writes.tick()

    def hear(self, report: NodeReport) -> None:
        """Count a node's answer to the current round."""
        if self.round is not None:
            self.round.hear(report)

    def busy(self, reached: int, *, preempt: bool) -> bool:
        """Whether a checkpoint is under way; with ``preempt``, one of a future step is ignored."""
        writing = self.round is not None and not (preempt and self.round.waits(reached))
        return writing or self.publishing is not None

    def begin(self, at: VersionId, *, requested: bool) -> None:
        """Begin a checkpoint with a fresh retry count. A ``requested`` one survives restarts."""
        self._failures = 0
        if requested:
            self.request.begin(at)

    def attempt(
        self, target: VersionId, fence: int, nodes: Sequence[int], margin: int, every: int
    ) -> None:
        """Open a round in which ``nodes`` write ``target``."""
        self._attempts += 1
        self.round = FlushRound(
            target, fence, nodes, margin, self._attempts, every, full_copies=self.full_copies
        )

    def advance(self, fence: int, nodes: tuple[int, ...], *, keep_round: bool) -> str:
        """Publish once every node has written. Returns why the round failed, or ""."""
        if self.round is None or self.publishing is not None:
            return ""
        version = self.round.prepared()
        if version is not None:
            self.publishing = Publish(fence, version, nodes)
            self._emit(self.publishing)
            if not keep_round:
                self.round = None
            return ""
        failure, failed = self.round.failure(), self.round.write_failed
        if not failure and self.round.age_ticks > self.timeout_ticks:
            failure, failed = self.round.silence(), True
        if failure:
            self.error = failure
            if failed:
                self._warn()
        return failure

    def published(self, version: VersionId) -> None:
        """The manifest was written."""
        self.publishing = None
        self.request.fulfil(version)
        if self.awaited is not None and version.step >= self.awaited.step:
            self.awaited = None

    def publish_failed(self, why: str, *, incomplete: bool = False) -> None:
        """The manifest was not written; ``incomplete``: the nodes' stripes did not fit together."""
        if incomplete and not self.full_copies:
            self.full_copies = True
            why += "; every node writes a full copy from now on"
        self.publishing, self.error = None, why
        self._warn()

    def retry(self, *, training: bool) -> tuple[int, int] | None:
        """Close a failed attempt. Returns ``margin`` and ``every`` for the next one, if any."""
        failed, self.round = self.round, None
        self._failures += 1
        if not training:
            return None
        if self._failures >= _TRIES:
            self.request.written = self.awaited = None
            self._warn()
            return None
        margin, every = (failed.margin, failed.every) if failed else (self.margin, 0)
        return max(1, 2 * margin), every

    def give_up_after(self, step: int) -> None:
        """Drop a round that waits for a snapshot after ``step``, since none will commit."""
        if self.round is not None and self.round.target.step > step:
            self.abort()

    def abort(self) -> None:
        """Drop the round because the ranks are stopping. An open request stays open."""
        self.round = self.awaited = None
        self.request.broken_off()

    def _warn(self) -> None:
        if text := self._failed_writes.warning(self.error):
            self._emit(Announce(Notice("warning", text, {})))


def due(
    at: VersionId, committed: VersionId | None, durable: VersionId | None, margin: int, every: int
) -> VersionId:
    """The version to order when the ranks of an epoch have reached the boundary ``at``.

    ``every`` 0: one a little ahead.  Else the next that is a multiple of it: what is committed may
    still be had, and what is durable is not written twice.
    """
    if not every:
        return VersionId(at.epoch, at.step + margin)
    known = committed.step if committed is not None and committed.epoch == at.epoch else 1
    known = max(known, at.step) if margin else known  # a retry: snapshots may be far behind
    saved = durable.step + 1 if durable is not None else 1
    return VersionId(at.epoch, -(-(max(known, saved) + margin) // every) * every)
