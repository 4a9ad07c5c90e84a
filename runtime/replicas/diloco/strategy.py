"""``Session(replicas="diloco")``: connects the step lifecycle to the outer optimizer.

Exchanges start and merge at fixed steps, just before the snapshot, so results do not depend on
timing.  A snapshot holds the pending contribution, which a resumed group sends again.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import msgspec
import torch.distributed as dist

from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.collectives.meeting import RingSettings
from ftrain.comms.errors import FleetLeftError, PeerLostError, RunEndedError, SessionError
from ftrain.comms.fleet.protocol.messages import Terms
from ftrain.comms.fleet.settings import FleetSettings
from ftrain.configs.schema import DilocoConfig
from ftrain.runtime.process_group import Agreement
from ftrain.runtime.replicas.batch import BatchPolicy
from ftrain.runtime.replicas.connection import FleetConnection, FleetPlace
from ftrain.runtime.replicas.diloco.exchange import Exchanger, in_background
from ftrain.runtime.replicas.diloco.fragments import Shard, make_fragments
from ftrain.runtime.replicas.diloco.outer import OuterState
from ftrain.runtime.replicas.diloco.protocol.rounds import (
    Header,
    Progress,
    Purpose,
    Record,
    Trainer,
)
from ftrain.runtime.replicas.diloco.protocol.schedule import Schedule
from ftrain.runtime.replicas.diloco.transfer import Donor, Joiner
from ftrain.runtime.replicas.member import parameters_of
from ftrain.runtime.replicas.place import terms_of
from ftrain.runtime.replicas.reduced import groups_of
from ftrain.runtime.replicas.strategy import ReplicaStrategy, StopRequested, StrategyContext
from ftrain.runtime.state.optimizer_state import kept_by
from ftrain.runtime.state.sharding import key_of, local_part

_OUTER, _OUTGOING = "diloco", "diloco.outgoing"  # prefixes of tensors in a snapshot
_PER_GROUP = ("samples_per_step", "deadline_s")  # keys that need not match
_FIXED = ("inner_steps", "fragments", "overlap_steps", "eager", "error_feedback")  # for a whole run
_QUANTISED_RING = RingSettings(starts=8)  # a long link needs many of its small chunks in flight
_LAST_JOIN_S = 3.0  # join timeout of a group that had already finished
_LEAVE_S = 1.0
_STOP_SKEW_S = 0.5  # between the stop requests of groups that are stopped together
_RETURN_S = 10.0  # at the end, for failed groups to come back
_ROLL_CALL_S = 0.25
_POLL_S = 0.02


class DilocoStrategy(ReplicaStrategy):
    """DiLoCo, with fragments, overlap and eager updates as configured."""

    def __init__(self, context: StrategyContext, place: FleetPlace, config: DilocoConfig) -> None:
        super().__init__(context)
        _check_session(context, place)
        self._run, self._place, self._config = context.run, place, config
        training, ddp = self._run.training, groups_of(self._run.ddp.modules)
        layout = training.layout()
        self._trained = {id(p) for p in parameters_of(training.optimizers) if p.requires_grad}
        shards = {
            state.name: Shard(live, state, ddp.get(id(live)))
            for state in layout.tensors
            if id(live := layout.live[state.name]) in self._trained
        }
        self._outer = OuterState(make_fragments(shards, config.fragments), config)
        overlap = config.inner_steps if config.eager else config.overlap_steps
        self._schedule = Schedule(
            config.inner_steps, config.fragments, overlap, context.batch.accumulate
        )
        self._fixed = {f"diloco.{key}": getattr(config, key) for key in _FIXED}
        self._fixed |= {"accumulate": context.batch.accumulate, "trained tensors": len(shards)}
        training.attach(_OUTER, self._outer.tensors(_OUTER), str(self._fixed))
        name, flat = f"{_OUTGOING}/rank{place.rank}", self._outer.outgoing
        self._sharding = " ".join(sorted({shard.layout for shard in shards.values()}))
        outgoing = StateTensor.whole(name, flat, key_of([place.rank]))
        training.attach(_OUTGOING, [outgoing], str((self._fixed, place.ranks, self._sharding)))
        self._progress = Progress()
        self._joined_at = -1  # step at which this group took the outer weights
        self._connected = False
        self._ended: RunEndedError | None = None  # the others finished without this group
        self._exchange: Future[Record] | None = None
        self._interrupted = False  # a stop request came before a merge that is due
        self._end_s = math.inf  # when this group leaves at the latest

    @property
    def connected(self) -> bool:
        """True from a successful :meth:`join` until :meth:`close`."""
        return self._connected

    @property
    def groups(self) -> tuple[int, ...]:
        """The groups that train since the newest merge."""
        return tuple(trainer.group for trainer in self._progress.roster)

    def state(self) -> dict[str, Any]:
        """The position in the schedule, and the settings that it depends on."""
        progress = msgspec.json.encode(self._progress)
        return {"diloco": progress, "settings": self._fixed, **self._end_state()}

    # ---- joining

    def join(self, saved: Mapping[str, Any]) -> None:
        """Continue from this group's own state if it has missed no exchange, else from theirs."""
        self._load_own_end(saved)
        self._load(saved)
        run, place, done = self._run, self._place, self._synced
        if done:
            place = replace(place, join_timeout_s=_LAST_JOIN_S, patient=False)
        batch = run.data.group_batch()
        own = Trainer(place.group, batch, self._config.samples_per_step or batch)
        settings = FleetSettings(_QUANTISED_RING if self._outer.quantisation else RingSettings())
        self._link = FleetConnection(place, self._terms(), self._ending, settings)
        self._exchanger = Exchanger(self._link, self._outer, own)
        try:
            with self._context.waiting():
                self._enter()
        except BaseException as error:  # the others must not wait for this group
            self._link.close()
            self._ended = error if isinstance(error, RunEndedError) else None
            absent = isinstance(error, PeerLostError | TimeoutError | RunEndedError)
            if done and absent and not self._link.fetched_bytes:
                return
            if isinstance(error, TimeoutError):  # a restart would only wait as long again
                raise SessionError(f"{place.coordinator}: {error}") from None
            raise
        self._connected, self._passes = True, run.step % self._schedule.accumulate
        self._shard_data()
        if any(one.group == own.group and one.batch != batch for one in self._progress.roster):
            self._report(
                "this group's batch size has changed: until the next exchange tells the other "
                "groups, some samples may be repeated or skipped"
            )
        if self._progress.pending is not None and not self._progress.applied:
            self._send(self._progress.pending)
        self.at_boundary()

    def _load(self, saved: Mapping[str, Any]) -> None:
        run = self._run
        if "diloco" not in saved:  # a new run, or one that did not use DiLoCo so far
            self._outer.read_model()
            self._progress = Progress(started=run.step, since=[run.step] * self._config.fragments)
            return
        for key, value in saved["settings"].items():
            if self._fixed[key] != value:
                raise SessionError(
                    f"{key} is {self._fixed[key]} here and {value} in the saved run, whose outer "
                    "state depends on it: use the saved value, or another run directory"
                )
        self._progress = progress = msgspec.json.decode(saved["diloco"], type=Progress)
        if not run.finished:  # total_steps may have been raised
            progress.final = -1
        if progress.pending is not None and not run.training.restored(_OUTGOING):
            self._report("the ranks have changed, so the pending pseudo-gradient is left out")
            progress.pending = replace(progress.pending, weight=0.0)
            if progress.applied:
                self._outer.keep_preview(progress.pending.fragment)

    def _terms(self) -> Terms:
        run, optimizers = self._run, self._run.training.optimizers
        settings = asdict(self._config).items()
        terms = {
            "replicas": "diloco",
            **{f"diloco.{key}": value for key, value in settings if key not in _PER_GROUP},
            **self._run_terms,
            "the model (a hash of parameter names, shapes and dtypes)": run.training.topology(),
            "the sharding": self._sharding,
            **run.data.terms(),
        }
        terms.pop("the batch size", None)
        trained = [p for p in parameters_of(optimizers) if id(p) in self._trained]
        return terms_of(self._context.batch, optimizers, trained, terms)

    def _enter(self) -> None:
        link, progress, exchanger = self._link, self._progress, self._exchanger
        named = self._run.training.named_parameters().items()
        untrained = {name: local_part(p) for name, p in named if id(p) not in self._trained}
        self._donor = Donor(exchanger, untrained)
        link.server.find_other = self._donor.find
        newness = self._run.step + (progress.record.count << 32) + bool(progress.roster)
        link.server.came(newness)
        link.enter(self._context.note)
        link.fleet.begin_round()
        joiner = Joiner(exchanger, self._context.stopping)
        found = joiner.find_fleet(newness)
        link.formation.require_equal("outer step", -1 if found is None else found[0].count)
        record, forming = found or (progress.record, True)
        if found is None:
            history = record.history or f"{link.fleet.access.identity.incarnation:x}"
            progress.record = exchanger.record = replace(record, history=history)
        elif progress.can_resume(self._place.group, record):
            if progress.record.history != record.history:
                self._mark_applied(record)
            joiner.fetch_outer()
            joiner.wait_for_ranks()
        else:
            if record.roster:  # else nobody has trained yet, and the roll call waits for this group
                joiner.follow(forming=forming)
                forming = False
            joiner.fetch_untrained(untrained)
            joiner.fetch_outer()
            joiner.wait_for_ranks()
            self._adopt(joiner.fetch_position(0 if forming else joiner.wait_for_admission().round))
        if not self._progress.roster:
            self._offer_position(0)
        exchanger.announce(forming=forming)
        link.server.settle()
        if forming:
            self._donor.keep_only(exchanger.run(Header(Purpose.ROLL_CALL)).following)
            self._progress.record = exchanger.record
            self._progress.roster = self._progress.roster or exchanger.record.roster

    def _adopt(self, position: bytes) -> None:
        """Continue where another group stands, from the outer weights."""
        run, own_step = self._run, self._run.step
        theirs = run.load_from_peer(position, self._place.group, optimizer_state=False)
        self._load_end(theirs)
        self._progress = msgspec.json.decode(theirs["diloco"], type=Progress)
        self._progress.since = [run.step] * self._config.fragments
        self._joined_at = run.step
        self._before_writing()
        self._outer.reset_model()
        if run.step or own_step:
            own = f"; its own was of step {own_step}" if own_step else ""
            size = f"{self._link.fetched_bytes / 1e6:.1f} MB"
            self._report(f"took the fleet's outer state of step {run.step} ({size}{own})")

    def _offer_position(self, number: int) -> None:
        self._donor.offer_position(number, bytes(self._run.describe(self.state())[1]))
        self._run.described = None

    # ---- steps

    def begin_step(self) -> None:
        """Stop before a merge that was put off; fail early if the fleet has removed this group."""
        if self._interrupted:
            raise StopRequested
        if self._connected and not self._context.stopping():
            if self._exchange is not None and self._exchange.done():
                self._exchange.result()
            self._link.fleet.raise_if_over()

    def before_forward(self) -> None:
        """Refuse to train alone on what the groups were to train together."""
        if not self._connected:
            raise self._ended or SessionError(
                "the training loop can't be entered again: this replica group has left the fleet"
            )

    def at_boundary(self) -> None:
        """Merge and start the exchanges that are due; after the last step, the final sync."""
        self._advance(last=self._run.finished)
        if self._run.finished:  # a merge may have ended the run
            self._advance(last=True)

    def _advance(self, *, last: bool) -> None:
        progress, step, eager = self._progress, self._run.step, self._config.eager
        if last:
            progress.final = max(0, progress.final)
        last, from_preview = progress.final >= 0, False
        while not (self._synced or self._interrupted):
            pending, due = progress.pending, None
            if progress.started < step:  # an eager run ends with a shorter round
                due = 0 if eager and last else self._schedule.due(step)
            merges = pending is not None and step >= self._schedule.merge_step(pending.step)
            if not (last or merges or due is not None):
                return
            self._before_writing()
            with self._context.waiting():
                if pending is not None:
                    self._merge(pending, last=last)
                    from_preview = eager
                elif due is not None:
                    progress.started = step
                    self._start(Purpose.STEP, due, from_preview=from_preview)
                else:
                    self._start(Purpose.FINAL, progress.final)

    def _start(self, purpose: Purpose, index: int, *, from_preview: bool = False) -> None:
        progress, outer, step = self._progress, self._outer, self._run.step
        self._check_parameters()
        # The share of a full round's samples.  The sum is divided by the shares that are in it.
        samples = {trainer.group: trainer.samples for trainer in progress.roster}
        weight = samples[self._place.group] / sum(samples.values())
        if purpose is Purpose.STEP:
            steps = self._schedule.inner_steps * self._schedule.accumulate
            weight *= (step - progress.since[index]) / steps
        elif self._joined_at == step:
            weight = 0.0
        progress.since[index] = step
        finite = Agreement().everyone(outer.prepare(index, weight, from_preview=from_preview))
        if not finite:
            weight = 0.0
            self._start_over()
        if self._config.eager:
            outer.write_preview(index)
        progress.pending = Header(purpose, step, index, weight, finite, ends=self._end_requested)
        self._send(progress.pending)

    def _start_over(self) -> None:
        """Drop the weights and the inner optimizer state that are no longer finite."""
        self._outer.outgoing.zero_()
        self._outer.reset_model()
        self._progress.since = [self._run.step] * self._config.fragments
        for optimizer in self._run.training.hookable():
            kept_by(optimizer).clear()

    def _send(self, header: Header) -> None:
        self._exchange = in_background(partial(self._exchanger.run, header), self._link.close)

    def _merge(self, pending: Header, *, last: bool) -> None:
        progress, config = self._progress, self._config
        if not progress.applied:
            if (arrived := self._wait(may_stop=not last)) is None:
                self._interrupted = True
                return
            self._mark_applied(arrived)
            self._exchanger.apply()
        record, at_once = progress.record, pending.step == self._run.step
        mix = config.mix if pending.purpose is Purpose.STEP else 0.0
        if at_once or not config.eager:  # else the next exchange starts now, and writes the model
            self._outer.merge(pending.fragment, mix)
        whole_model = at_once and not mix and config.fragments == 1
        if pending.purpose is Purpose.FINAL or (last and whole_model):
            progress.final = pending.fragment + 1
        progress.pending, progress.applied, self._exchange = None, False, None
        if record.ends:
            self._end_here()
        self._take_roster(record)
        for group in record.rejected:
            self._report(
                f"step {record.step}: the pseudo-gradient of replica group {group} is not finite "
                "and was left out; that group continues from the outer weights with a new inner "
                "optimizer state"
            )

    def _wait(self, *, may_stop: bool) -> Record | None:
        """The pending exchange's record; None if this group stops without merging it.

        The exchange may lack groups that stopped first.  Repeating it after the resume gives the
        result of an uninterrupted run.
        """
        exchange = self._exchange
        assert exchange is not None

        def stops() -> bool:
            return may_stop and self._context.stopping()

        with self._link.fleet.deadline(self._config.deadline_s):
            while not (exchange.done() or stops()):
                wait([exchange], _POLL_S)
        if may_stop and not stops():
            record, until = exchange.result(), time.monotonic() + _STOP_SKEW_S
            left = {*self.groups} - {*record.groups} - {*record.lost} - {*record.following}
            while left and not stops() and time.monotonic() < until:
                time.sleep(_POLL_S)  # a field in shared memory has no event to wait for
        return exchange.result() if Agreement().everyone(not stops()) else None

    def _mark_applied(self, record: Record) -> None:
        """The outer state is about to get the pending exchange's result."""
        if self._config.eager:
            self._outer.keep_preview(record.fragment)
        self._progress.record, self._progress.applied = record, True

    def _take_roster(self, record: Record) -> None:
        self._progress.roster = record.roster
        self._shard_data()
        self._donor.keep_only(record.following)
        if record.admitted:
            self._offer_position(record.round)

    def _shard_data(self) -> None:
        batches = [trainer.batch for trainer in self._progress.roster]
        self._run.data.deal_samples(batches, self.groups.index(self._place.group))

    def _before_writing(self) -> None:
        self._context.before_writing()
        fsdp = sys.modules.get("torch.distributed.fsdp")
        for model in self._run.training.models.values():
            for module in model.modules():
                if fsdp is not None and isinstance(module, fsdp.FSDPModule):
                    module.reshard()  # after an evaluation it would keep the old gathered weights

    def _check_parameters(self) -> None:
        parameters = parameters_of(self._run.training.optimizers)
        if any(p.requires_grad and id(p) not in self._trained for p in parameters):
            raise SessionError(
                "a parameter is being trained that was frozen, or in no optimizer, when the "
                "Session was created, so DiLoCo has no outer state for it: create the Session "
                "with it unfrozen and in the optimizer, and freeze it afterwards"
            )

    def _report(self, text: str) -> None:
        if self._place.rank == 0:
            self._context.note(text)

    # ---- ending

    @property
    def _synced(self) -> bool:
        return self._progress.final == self._config.fragments

    def _ending(self) -> bool:
        return self._context.stopping() or time.monotonic() > self._end_s

    def finish(self) -> None:
        """Complete the final sync, and let failed or joining groups fetch its result."""
        if not self._connected:
            return
        self._interrupted = False
        self._advance(last=True)
        fleet, deadline_s = self._link.fleet, self._config.deadline_s
        fleet.ended_s, self._end_s = time.time(), time.monotonic() + _RETURN_S
        calls = 0  # counted, not timed: all ranks of the group must leave together
        with self._context.waiting(), suppress(FleetLeftError):
            while True:
                with fleet.deadline(deadline_s):
                    record = self._exchanger.run(Header(Purpose.ROLL_CALL))
                self._take_roster(record)
                if record.admitted:
                    continue
                limit_s = deadline_s if record.following else min(deadline_s, _RETURN_S)
                if not (record.following or record.lost) or calls * _ROLL_CALL_S >= limit_s:
                    return
                calls += 1
                time.sleep(_ROLL_CALL_S)  # only the next roll call tells who is back

    def close(self) -> None:
        """Leave the fleet in order."""
        if not self._connected:
            return
        self._connected, self._exchanger.closed = False, True
        if not (self._synced or self._context.stopping()):
            self._report(
                f"the loop was left at step {self._run.step} without DiLoCo's final sync, so this "
                "model holds only its own group's weights"
            )
        self._link.close(_LEAVE_S)
        if self._exchange is not None:  # a thread inside torch would abort the exiting process
            wait([self._exchange])


def _check_session(context: StrategyContext, place: FleetPlace) -> None:
    if context.batch.policy is not BatchPolicy.RESCALE:
        raise SessionError(
            f"batch_policy='{context.batch.policy}' needs replicas=\"sync\": DiLoCo always "
            "averages over the groups that are present"
        )
    if place.ranks > 1 and not dist.is_initialized():
        raise SessionError(
            "the ranks of a DiLoCo group need a process group: call init_process_group() before "
            "creating the Session"
        )
    if context.run.total_steps is None and not context.run.data.dealt:
        raise SessionError(
            "DiLoCo's groups must end at the same step, and ftrain does not shard this data over "
            "them: pass Session(total_steps=...)"
        )
