"""The ranks of one node in one generation: their processes, telemetry pages and exit statuses."""

from __future__ import annotations

import os
import signal
import statistics
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from ftrain.checkpoint.destination import open_store
from ftrain.checkpoint.protocol.bucket_access import BucketAccess
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.withheld import reveal
from ftrain.comms.host.process import OomKills, describe_exit, oom_kills
from ftrain.comms.job import JobSpec
from ftrain.comms.monitoring.fingerprints import read_result
from ftrain.comms.monitoring.telemetry import WEIGHT_ONE, Phase, TelemetryPage, Word
from ftrain.comms.protocol.error_classes import (
    ErrorClass,
    abort_error,
    classify,
    follows_logged_error,
    gpu_error_line,
    is_hardware_error,
    logged_error,
)
from ftrain.comms.protocol.messages import (
    CheckOutcome,
    FailureKind,
    FleetObstacle,
    Formation,
    Mtbf,
    Park,
    Phases,
    ProtectionCost,
    RankFailure,
    Repair,
    RestartCheck,
    ScriptStart,
    Updates,
    VersionId,
)
from ftrain.launch.agent.error_secrets import ErrorSecrets
from ftrain.launch.agent.output import OutputTail
from ftrain.launch.agent.peer_errors import last_error_line
from ftrain.launch.agent.rank_environment import RankPlacement
from ftrain.launch.worker.rank_main import RankError, read_error_file
from ftrain.recovery.node_file import NodeRank
from ftrain.recovery.protocol.membership.effects import FlushVersion
from ftrain.recovery.protocol.membership.roster import GPU_KINDS, error_line, is_consequence
from ftrain.recovery.protocol.restart_check import combined
from ftrain.snapshot.protocol.schedule import NEVER

_SECOND_NS = 1_000_000_000
_FLEET_QUIET_NS = 5 * _SECOND_NS
_TRACEBACK_CHARACTERS_MAX = 12_000
_STDERR_WAIT_S = 0.2  # for the last output of a rank that has ended
_CAUGHT_CHARACTERS_MAX = 1000


@dataclass(slots=True)
class LocalRank:
    """One rank."""

    placement: RankPlacement
    page: TelemetryPage
    page_fd: int
    pid: int = 0  # 0: not forked yet
    status: int | None = None  # wait status, once it has ended
    blamed: bool = False  # a failure of it was reported
    pending_status: int = 0  # wait status, if the last poll found it exiting with an error
    exits_well: bool = False  # the kernel is still ending it, with code 0
    diagnosed: bool = False  # its error was read
    earliest_step: int = -1  # that it can restore in place, once it is parked
    lost: bool = False  # it has failed, and the others park without it
    was_warm: bool = False  # its process comes from a warm-up
    prints_errors: bool = False  # it is a plain Python process, which writes no error file
    start_protection_ns: int = 0  # is part of the time lost to the start or restart
    stderr: OutputTail = field(default_factory=OutputTail)
    secrets: ErrorSecrets | None = None

    @property
    def rank(self) -> int:
        """The rank's number in the group."""
        return self.placement.rank

    @property
    def alive(self) -> bool:
        """Whether it has a process."""
        return self.pid != 0 and self.status is None

    @property
    def done(self) -> bool:
        """Whether it has ended with exit code 0, apart from releasing its memory."""
        return self.exits_well if self.status is None else self.status == 0

    @property
    def succeeded(self) -> bool:
        """Whether its script has ended well.  Its exit handlers may still run."""
        return self.status == 0 or 0 < self.pid == self.page[Word.SUCCEEDED_PID]

    @property
    def finalizing(self) -> bool:
        """Whether its script and exit handlers have ended well, and only finalizers are left."""
        return 0 < self.pid == self.page[Word.FINALIZING_PID]

    @property
    def aborted(self) -> bool:
        """Whether it ends with SIGABRT."""
        status = self.status or self.pending_status
        return os.WIFSIGNALED(status) and os.WTERMSIG(status) == signal.SIGABRT

    @property
    def left_loop(self) -> bool:
        """Whether it is past its training loop, also by an exception."""
        return self.page[Word.PHASE] == Phase.FINISHED

    @property
    def moves(self) -> bool:
        """Whether it was told to pause for a swap."""
        return self.page[Word.PARK] == Park.MOVE

    def refusal(self, why: str) -> str:
        """Word the rank's reason against a recovery in place for the incident."""
        return f"rank {self.rank} reports that {why}"

    def read_error(self) -> RankError:
        """The error with which it ended; blocks.

        An error in a C++ thread, such as NCCL's watchdog, aborts the process and is only in stderr.
        """
        error = self._written_error()
        if error.kind == FailureKind.EXCEPTION and follows_logged_error(error.line):
            line = logged_error(self.stderr.text(_STDERR_WAIT_S)) or error.line
            error = replace(error, line=line)
        return self.withhold_secrets(error)

    def withhold_secrets(self, error: RankError) -> RankError:
        """One of its errors, as others may read it; blocks."""
        return self.secrets.withhold_from(error) if self.secrets else error

    def _written_error(self) -> RankError:
        raised = read_error_file(self.placement.error_file)
        if self.prints_errors and not (raised.line or self.aborted):
            return RankError(self._printed_error())
        if raised.kind == FailureKind.EXIT:
            raised = RankError() if self.aborted else self._unless_printed(raised)
        if not self.aborted or (raised.line and classify(raised.line) is not ErrorClass.PEER):
            return raised
        line = abort_error(self.stderr.text(_STDERR_WAIT_S))
        if classify(line) in GPU_KINDS:
            return RankError(line)
        return raised if raised.line else RankError(" ".join(line.split()))

    def _printed_error(self) -> str:
        """The last traceback's error, if the exit code is that of an uncaught exception."""
        status = self.status or self.pending_status
        if not (os.WIFEXITED(status) and os.WEXITSTATUS(status) == 1):
            return ""
        return last_error_line(self.stderr.text(_STDERR_WAIT_S))

    def _unless_printed(self, caught: RankError) -> RankError:
        """Drop the traceback of a caught error that the script has reported in its own way."""
        name, _, message = caught.line.partition("\n")[0].partition(": ")
        if caught.traceback and (message or name) in self.stderr.text(_STDERR_WAIT_S):
            return replace(caught, traceback="")
        return caught

    def late_failure(self, error: RankError, now_ns: int) -> RankFailure:
        """The error of a rank that had not ended yet when it was killed for another's failure."""
        trace = _shortened(error.traceback)
        kind = FailureKind.EXCEPTION
        return RankFailure(self.rank, kind, error.line, now_ns, trace, transient=error.transient)


def late_failures(killed: Iterable[LocalRank], now_ns: int) -> list[RankFailure]:
    """The errors that decisions need, of ranks that were killed before they had exited.  Blocks.

    A script that closes its process group in a ``finally`` block makes its peers fail first, and
    their errors alone would hide an outage.  And a hardware error that all hosts have must not look
    like the fastest host's own.
    """
    failures = []
    for rank in killed:
        error = rank.withhold_secrets(read_error_file(rank.placement.error_file))
        failure = rank.late_failure(error, now_ns)
        if error.transient:
            failures.append(failure)
        elif classify(error.line) is ErrorClass.DEVICE and is_hardware_error(error.line):
            cause = gpu_error_line(error.line)
            failures.append(replace(failure, kind=FailureKind.CUDA, cause=cause))
    return failures


@dataclass(frozen=True, slots=True)
class Progress:
    """How far the ranks of a node are."""

    step: int
    step_max: int
    kept_max: int  # highest boundary of which a rank set out to keep the version
    loss: float
    step_s: float  # median
    total_steps: int  # 0 unknown
    save_step: int  # boundary of the newest session.save() of all ranks, plus one
    keep: VersionId | None = None  # the next trainer waits for a checkpoint of this snapshot
    kept_min: int = -1  # the lowest of the boundaries behind `kept_max`


class PageStore:
    """One telemetry page per local rank, reused across restarts."""

    def __init__(self) -> None:
        self._pages: list[tuple[TelemetryPage, int]] = []

    def take(self, count: int) -> list[tuple[TelemetryPage, int]]:
        """``count`` zeroed pages and their descriptors; no rank may be using them."""
        while len(self._pages) < count:
            fd = TelemetryPage.create()
            self._pages.append((TelemetryPage(fd), fd))
        for page, _ in self._pages[:count]:
            page.clear()
        return self._pages[:count]

    def close(self) -> None:
        """Unmap and close all pages."""
        for page, fd in self._pages:
            page.close()
            os.close(fd)
        self._pages.clear()


@dataclass(slots=True)
class RankGroup:
    """All ranks of a node in one generation."""

    formation: Formation
    ranks: tuple[LocalRank, ...]
    noticed_ns: int = 0  # of the failure that ended the epoch before
    stopped_ns: int = 0
    forked_ns: int = 0
    stepped: bool = False
    keep: VersionId | None = None  # the newest snapshot whose checkpoint was asked for
    checked: bool = False
    reported_done: bool = False
    terminated: bool = False  # stopped by SIGTERM, because the script runs no Session loop
    parking: bool = False  # the ranks were told to park
    ooms: OomKills = field(default_factory=oom_kills)
    repair: Repair = Repair.NONE  # of a lapse of protection
    snapshots_end: bool = False  # they have given way to the job, so the ranks write checkpoints

    @classmethod
    def plan(
        cls,
        formation: Formation,
        rank_placements: Sequence[RankPlacement],
        pages: PageStore,
        secrets: ErrorSecrets,
    ) -> RankGroup:
        """The ranks before they are forked."""
        taken = pages.take(len(rank_placements))
        ranks = (
            LocalRank(placement, page, fd, secrets=secrets)
            for placement, (page, fd) in zip(rank_placements, taken, strict=True)
        )
        return cls(formation, tuple(ranks))

    @property
    def epoch(self) -> int:
        """The generation's number."""
        return self.formation.epoch

    @property
    def all_forked(self) -> bool:
        """Whether every rank got a process."""
        return all(rank.pid for rank in self.ranks)

    @property
    def all_done(self) -> bool:
        """Whether every rank ended with exit code 0."""
        return all(rank.done for rank in self.ranks)

    @property
    def any_alive(self) -> bool:
        """Whether a rank has a process."""
        return any(rank.alive for rank in self.ranks)

    @property
    def intact(self) -> bool:
        """Whether no rank has ended or begun to."""
        return all(rank.alive and not rank.pending_status for rank in self.ranks)

    @property
    def parked(self) -> bool:
        """Whether every rank has closed this generation and waits for the next, or is lost."""
        return all(not r.alive if r.lost else r.earliest_step >= 0 for r in self.ranks)

    @property
    def left_loop(self) -> bool:
        """Whether a rank has ended well, or is past its training loop."""
        return any(r.status == 0 or r.left_loop for r in self.ranks if not r.lost)

    @property
    def all_left_loop(self) -> bool:
        """Whether every rank has ended well, or is past its training loop."""
        return all(rank.status == 0 or rank.left_loop for rank in self.ranks)

    @property
    def pids(self) -> tuple[int, ...]:
        """The pids of the ranks that were forked, dead or alive."""
        return tuple(rank.pid for rank in self.ranks if rank.pid)

    def of(self, rank: int) -> LocalRank:
        """The rank of that number; KeyError when it is another node's."""
        for local in self.ranks:
            if local.rank == rank:
                return local
        raise KeyError(rank)

    def by_pid(self, pid: int) -> LocalRank | None:
        """The living rank with that process."""
        return next((rank for rank in self.ranks if rank.alive and rank.pid == pid), None)

    def dead(self) -> tuple[int, ...]:
        """Ranks that ended."""
        return tuple(rank.rank for rank in self.ranks if rank.status is not None)

    def listing(self) -> tuple[NodeRank, ...]:
        """The living ranks, for the node file."""
        return tuple(
            NodeRank(rank=rank.rank, pid=rank.pid, telemetry_fd=rank.page_fd)
            for rank in self.ranks
            if rank.alive
        )

    def has_stepped(self) -> bool:
        """Whether every rank completed its first step of this epoch, or ended well before it."""
        return all(r.page[Word.FIRST_STEP_NS] or r.status == 0 for r in self.ranks)

    def mark_stepped(self) -> None:
        """The start is over, so the time that protection takes from now on is counted as such."""
        self.stepped = True
        for rank in self.ranks:
            rank.start_protection_ns = rank.page[Word.PROTECTION_NS]

    def protection_cost(self) -> ProtectionCost:
        """The costs of the rank that has the highest, and the schedule if all ranks have it."""
        if not self.stepped:
            return ProtectionCost()
        pages = [rank.page for rank in self.ranks]
        measured = all(page[Word.OVERHEAD_PPM] for page in pages)  # first: it vouches for the rest
        schedules = {(page[Word.SNAPSHOT_EVERY], page[Word.PARITY_EVERY]) for page in pages}
        lost_ns = max(r.page[Word.PROTECTION_NS] - r.start_protection_ns for r in self.ranks)
        return ProtectionCost(
            lost_ns / _SECOND_NS,
            self._latest(Word.OVERHEAD_PPM) / 1e6 if measured and len(schedules) == 1 else 0.0,
            self._latest(Word.STEP_OVERHEAD_PPM) / 1e6,
            *max(schedules),
            snapshot_s=self._latest(Word.SNAPSHOT_COST_US) / 1e6,
        )

    def updates(self) -> Updates:
        """How far training has come, in optimizer updates."""
        step = min(rank.page[Word.UPDATED_STEP] for rank in self.ranks)
        paused = bool(self._latest(Word.TRAINER_PAUSED))
        restored = all(rank.page[Word.RESTORED_NS] for rank in self.ranks)
        offset = self.ranks[0].page[Word.STEP_OFFSET] if restored else None
        complete = all(rank.page[Word.COMPLETE] for rank in self.ranks)
        return Updates(step, self._latest(Word.UPDATE_STEPS), self.repair, paused, offset, complete)

    def set_repair(self, repair: Repair) -> None:
        """During any repair, the ranks don't leave their last step to the snapshot manager."""
        self.repair = repair
        for rank in self.ranks:
            rank.page[Word.LAPSED] = int(repair is not Repair.NONE or self.snapshots_end)

    def end_snapshots(self) -> None:
        """A node has no memory for further snapshots."""
        self.snapshots_end = True
        self.set_repair(self.repair)

    def check(self) -> RestartCheck | None:
        """The ranks' restart check, once each has its result or has ended without one."""
        results = [read_result(rank.page_fd, self.epoch) for rank in self.ranks]
        running = (rank.status is None and not rank.done for rank in self.ranks)
        if any(one is None and runs for one, runs in zip(results, running, strict=True)):
            return None
        return combined(found) if (found := [one for one in results if one]) else None

    def interrupted_check(self) -> RestartCheck | None:
        """Once all ranks are killed.  One result can show a difference, but not exactness."""
        results = [read_result(rank.page_fd, self.epoch) for rank in self.ranks]
        found = [one for one in results if one]
        if len(found) < len(results):
            found = [one for one in found if one.outcome == CheckOutcome.DIFFERS]
        return combined(found) if found else None

    @property
    def recorded_update(self) -> int:
        """The first step of the newest update with a fingerprint of its result; -1: none.

        If the restart check must not go back to that step, it is one that no snapshot has.
        """
        step = max(rank.page[Word.RECORDED_UPDATE] for rank in self.ranks) - 1
        return NEVER if 0 <= step < max(rank.page[Word.FIRM_STEP] for rank in self.ranks) else step

    def phases(self) -> Phases:
        """When the parts of this start happened."""
        start, began_step = 0, min(rank.page[Word.BEGAN_STEP] for rank in self.ranks)
        if self.counted_step >= 0:
            pages = (rank.page for rank in self.ranks)
            start, began_step = max(
                (p[Word.SCRIPT_START], p[Word.SCRIPT_START_STEP]) for p in pages
            )
        return Phases(
            noticed_ns=self.noticed_ns,
            stopped_ns=self.stopped_ns,
            forked_ns=self.forked_ns,
            script_ns=self._latest(Word.SCRIPT_NS),
            formed_ns=self._latest(Word.FORMED_NS),
            restored_ns=self._latest(Word.RESTORED_NS),
            stepped_ns=self._latest(Word.FIRST_STEP_NS),
            began_step=began_step,
            script_start=ScriptStart(start),
            worker_start_s=max(rank.page[Word.WORKER_START_NS] for rank in self.ranks) / 1e9,
            rebuild_weights=tuple(
                (rank.page[Word.REBUILD_STAGE], weight / WEIGHT_ONE)
                for rank in self.ranks
                if (weight := rank.page[Word.REBUILD_WEIGHT])
            ),
        )

    def progress(self) -> Progress | None:
        """How far the ranks are; None until every one has its state."""
        pages = [rank.page for rank in self.ranks]
        if not all(page[Word.RESTORED_NS] for page in pages):
            return None
        steps = [page[Word.STEP] for page in pages]
        medians = [page[Word.STEP_MEDIAN_NS] for page in pages]
        median_ns = statistics.median(medians)
        return Progress(
            step=min(steps),
            step_max=max(steps),
            kept_max=max(page[Word.KEPT_STEP] for page in pages),
            kept_min=min(page[Word.KEPT_STEP] for page in pages),
            loss=pages[0].loss,
            step_s=median_ns / _SECOND_NS,
            total_steps=pages[0][Word.TOTAL_STEPS],
            save_step=min(page[Word.SAVE_STEP] for page in pages),
            keep=_snapshot_to_keep(pages),
        )

    def fleet_bytes(self) -> tuple[int, int]:
        """Bytes that the ranks have sent to and received from other replica groups."""
        sent = sum(rank.page[Word.FLEET_SENT_BYTES] for rank in self.ranks)
        return sent, sum(rank.page[Word.FLEET_RECEIVED_BYTES] for rank in self.ranks)

    @property
    def awaits_fleet(self) -> bool:
        """Whether a rank has waited for other replica groups longer than an exchange takes."""
        since_ns = time.monotonic_ns() - _FLEET_QUIET_NS
        pages = (rank.page for rank in self.ranks if rank.alive)
        return any(
            p[Word.PHASE] == Phase.FLEET and p[Word.PHASE_SINCE_NS] < since_ns for p in pages
        )

    @property
    def fleet_obstacle(self) -> FleetObstacle:
        """The worst that a rank knows to be wrong with the fleet."""
        words = (rank.page[Word.FLEET_OBSTACLE] for rank in self.ranks if rank.alive)
        return FleetObstacle(max(words, default=0))

    @property
    def unprotected(self) -> bool:
        """Whether the script never made a Session."""
        return not any(rank.page[Word.SESSION_NS] for rank in self.ranks)

    @property
    def counted_step(self) -> int:
        """The optimizer steps of a script that runs no Session loop; else, or not known yet, -1."""
        counted = self._latest(Word.COUNTED_STEP)
        ended_without = self.all_done and self.unprotected and not self._latest(Word.RESTORED_NS)
        return counted if counted or ended_without or self.terminated else -1

    @property
    def counted_step_s(self) -> float:
        """The mean time of those steps."""
        return self._latest(Word.COUNTED_STEP_NS) / _SECOND_NS if self.counted_step > 0 else 0.0

    def hold(self, park: Park = Park.NO) -> None:
        """Tell every rank to hold at its next boundary; ``park``: for a recovery in place."""
        self.parking = bool(park)
        for rank in self.ranks:
            rank.page[Word.PARK] = int(park)  # first: the rank reads PAUSE, and then this
            rank.page[Word.PAUSE] = 1

    def abort(self, failed: Collection[int]) -> None:
        """Tell the ranks that have not failed to discard their step and park."""
        self.parking = True
        for rank in self.ranks:
            if rank.rank in failed:
                rank.lost = rank.diagnosed = True
            else:
                rank.page[Word.PARK] = Park.ABORT

    def order_checkpoint(self, step: int) -> None:
        """Tell every rank to vote for a checkpoint, unless it has one of ``step`` or later."""
        for rank in self.ranks:
            rank.page[Word.SAVE_ORDER] = step

    def answer_awaited(self, step: int, *, saved: bool) -> None:
        """Tell every rank whether its awaited snapshot of ``step`` has got a checkpoint."""
        for rank in self.ranks:
            rank.page[Word.AWAITED_SAVED if saved else Word.AWAITED_FAILED] = step

    def assume(self, mtbf: Mtbf, checkpoint_every_s: float = 0.0) -> None:
        """Tell every rank the failure rate, and the checkpoint interval that follows from it."""
        for rank in self.ranks:
            rank.page[Word.CHECKPOINT_EVERY_S] = round(checkpoint_every_s)
            rank.page[Word.MTBF_S] = round(mtbf.any_s)
            rank.page[Word.NODE_MTBF_S] = round(mtbf.node_s)

    @property
    def saved_for_move(self) -> bool:
        """Whether every rank has sealed the snapshot that a swap waits for, or has no step left."""
        return all(r.page[Word.SAVED_FOR_MOVE] or r.status == 0 or r.left_loop for r in self.ranks)

    def boundaries(self) -> tuple[int, ...]:
        """For each rank: the boundary at which it holds, or the last one it can still hold at."""
        return tuple(_boundary(rank.page) for rank in self.ranks)

    def release(self, stop_step: int) -> None:
        """Let every rank run on to the boundary ``stop_step``, and end there."""
        for rank in self.ranks:
            rank.page[Word.STOP_AT] = stop_step + 1
            rank.page[Word.PAUSE] = 0

    def stopped_at(self) -> int:
        """The newest version of ranks that ended because they were told to; -1: they were not."""
        if self.terminated:
            return 0
        stopped = [r.page for r in self.ranks if r.page[Word.PHASE] == Phase.STOPPED]
        return min((page[Word.KEPT_STEP] for page in stopped), default=-1)

    def sealed_step(self) -> int:
        """The boundary of the last snapshot, once no rank will take another; else -1."""
        if not all(r.succeeded or r.page[Word.PHASE] == Phase.STOPPED for r in self.ranks):
            return -1
        step, *others = {rank.page[Word.KEPT_STEP] for rank in self.ranks}
        return -1 if others else step

    def failure(self, rank: LocalRank, now_ns: int, error: RankError | None = None) -> RankFailure:
        """Why a rank ends with another status than 0; ``error``: its error, if that was read."""
        status, error = rank.status or rank.pending_status, error or rank.read_error()
        cause = describe_exit(status)
        kind = FailureKind.SIGNAL if os.WIFSIGNALED(status) else FailureKind.EXIT
        caught = ""
        if error.kind == FailureKind.EXIT:
            caught = error_line(error.line)[:_CAUGHT_CHARACTERS_MAX] if kind == error.kind else ""
        elif error.kind == FailureKind.EXCEPTION and (
            gpu_kind := GPU_KINDS.get(classify(error.line))
        ):
            kind, cause = gpu_kind, gpu_error_line(error.line)
        elif error.line and (kind == FailureKind.EXIT or rank.aborted):
            known = error.kind in list(FailureKind)  # the script may write the error file itself
            kind, cause = FailureKind(error.kind) if known else FailureKind.EXCEPTION, error.line
        ooms = oom_kills()
        if cause == "SIGKILL" and (how := ooms.explain(self.ooms)):
            kind, cause = FailureKind.OOM, f"{how} (SIGKILL)"
        elif "DataLoader worker" in cause and ooms.own > self.ooms.own:
            cause += " (the kernel has killed a process because memory ran out)"
        self.ooms = ooms
        rank.blamed = True
        trace = _shortened(error.traceback)
        return RankFailure(
            rank.rank,
            kind,
            cause,
            now_ns,
            trace,
            error.step,
            origin=error.origin,
            update=error.update,
            samples=error.samples,
            restarts_max=error.restarts_max,
            error=caught,
            request=error.request,
            transient=error.transient and kind in (FailureKind.EXCEPTION, FailureKind.EXIT),
            refused=error.refused and kind == FailureKind.USAGE,
        )

    def deserter(self, failure: RankFailure) -> LocalRank | None:
        """The rank that ended with code 0 and so made another one fail; None: there is none."""
        if not is_consequence(failure):
            return None
        return next((rank for rank in self.ranks if rank.status == 0 and not rank.blamed), None)

    def desertion(self, rank: LocalRank, now_ns: int) -> RankFailure:
        """The failure of a rank that ended with code 0 while others need it."""
        rank.blamed = True
        cause = (
            "it ended with code 0 while others wait for it in a collective, as happens if it has"
            " fewer batches or leaves the loop early"
        )
        return RankFailure(rank.rank, FailureKind.DESYNC, cause, now_ns)

    def _latest(self, word: Word) -> int:
        return max(rank.page[word] for rank in self.ranks)


def _snapshot_to_keep(pages: Sequence[TelemetryPage]) -> VersionId | None:
    """The newest snapshot of which the ranks want a checkpoint.

    One rank is enough for an awaited one: it may be a step ahead while rank 0 still saves.
    """
    first = max(pages, key=lambda page: page[Word.AWAITED_STEP])
    awaited_step = first[Word.AWAITED_STEP]
    keep_step = min(page[Word.KEEP_STEP] for page in pages)
    if awaited_step > keep_step:
        return VersionId(first[Word.AWAITED_EPOCH], awaited_step)
    return VersionId(pages[0][Word.KEEP_EPOCH], keep_step) if keep_step else None


def _boundary(page: TelemetryPage) -> int:
    held_at = page[Word.HELD_AT]
    if held_at:
        return held_at - 1
    step = page[Word.STEP]
    if page[Word.PHASE] in (Phase.STOPPED, Phase.FINISHED):
        return step
    total = page[Word.TOTAL_STEPS]
    return min(step + 1, total) if total > 0 else step + 1


def _shortened(text: str) -> str:
    if len(text) <= _TRACEBACK_CHARACTERS_MAX:
        return text
    half = _TRACEBACK_CHARACTERS_MAX // 2
    return f"{text[:half]}\n  [...]\n{text[-half:]}"


def log_failure(placement: RankPlacement, failure: RankFailure) -> None:
    """Put the traceback into the rank's stderr log; the terminal shows it once for all ranks.

    A failure without one, such as a signal, gets a line, so that the log never ends without a word.
    """
    text = failure.traceback or f"ftrain: rank {failure.rank} failed: {failure.cause}\n"
    # Unlike owner_only, this leaves an existing log's mode alone: it may be a link to a device.
    private = partial(os.open, mode=0o600)
    try:
        with open(placement.directory / "stderr.log", "a", encoding="utf-8", opener=private) as log:
            log.write(reveal(text))
    except OSError:
        return  # a full disk: the coordinator has it


def lacking_file(job: JobSpec, group: RankGroup | None, order: FlushVersion) -> str:
    """Why a version is not in durable files, as text; "" when it is.

    Without snapshots in memory the ranks write them themselves, at the boundary of a stop.
    """
    config = job.config.checkpoint
    if not config.enabled or group is None:
        return "no checkpoints are written (snapshot=off checkpoint=off)"
    folder = config.dir or f"{job.run_dir}/checkpoints"
    try:
        store = open_store(folder, BucketAccess.of(job.config), order.launch, order.bucket)
        store.follow_claim()
        for rank in group.ranks:
            store.file_record(order.fence, order.version, rank.rank)
    except (FtrainError, OSError) as error:
        return str(error)
    return ""
