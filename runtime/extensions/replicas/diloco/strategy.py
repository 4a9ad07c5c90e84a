"""``Session(replicas="diloco")``: connects the step lifecycle to the outer optimizer.

Exchanges start and merge at fixed steps, just before the snapshot, so without ``diloco.own_pace``
results do not depend on timing.  A snapshot holds the pending contribution, which a resumed group
sends again.  Among groups of different sizes only rank 0 has a link, and tells the other ranks.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from typing import Any

import msgspec
import torch
import torch.distributed as dist

from ftrain.checkpoint.device import StreamEvents, gpus_of
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import FleetLeftError, PeerLostError, RunEndedError, SessionError
from ftrain.comms.fleet.protocol.messages import MatchingSettings
from ftrain.configs.schema import DilocoConfig
from ftrain.runtime.base.process_group import Agreement
from ftrain.runtime.extensions.replicas.adoption import GroupHistory
from ftrain.runtime.extensions.replicas.connection import FleetPlace
from ftrain.runtime.extensions.replicas.diloco.exchange import unequal_steps
from ftrain.runtime.extensions.replicas.diloco.fragments import (
    Shard,
    Untrained,
    make_fragments,
    whole_shard,
)
from ftrain.runtime.extensions.replicas.diloco.link import DilocoLink, Entry
from ftrain.runtime.extensions.replicas.diloco.outer import OuterState
from ftrain.runtime.extensions.replicas.diloco.pace import OwnPace, Stopwatch
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import (
    Header,
    Progress,
    Purpose,
    Record,
    Trainer,
)
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule
from ftrain.runtime.extensions.replicas.diloco.round_log import RoundLog
from ftrain.runtime.extensions.replicas.leader import Leader
from ftrain.runtime.extensions.replicas.member import parameters_of
from ftrain.runtime.extensions.replicas.place import matching_settings_of
from ftrain.runtime.extensions.replicas.reduced import groups_of
from ftrain.runtime.state.optimizers.optimizer_state import kept_by
from ftrain.runtime.state.tensors.sharding import key_of, reshard
from ftrain.runtime.step.batch import BatchPolicy
from ftrain.runtime.step.strategy import ReplicaStrategy, StopRequested, StrategyContext

_OUTER, _OUTGOING = "diloco", "diloco.outgoing"  # prefixes of tensors in a snapshot
_PER_GROUP = ("samples_per_step", "deadline_s")  # keys that need not match
_FIXED = ("inner_steps", "fragments", "overlap_steps", "eager", "error_feedback")  # for a whole run
_LAST_JOIN_S = 3.0  # join timeout of a group that had already finished
_RETURN_S = 10.0  # at the end, for failed groups to come back
_ROLL_CALL_S = 0.25


class DilocoStrategy(ReplicaStrategy):
    """DiLoCo, with fragments, overlap and eager updates as configured."""

    _link: DilocoLink  # on the ranks that lead, from join() on

    def __init__(
        self,
        context: StrategyContext,
        place: FleetPlace,
        config: DilocoConfig,
        log: RoundLog | None = None,
    ) -> None:
        super().__init__(context)
        _check_session(context, place)
        self._run, self._place, self._config = context.run, place, config
        self._log = log if place.rank == 0 else None
        self._leader = Leader(place.store, place.rank, place.ranks if config.mixed else 1)
        training, ddp = self._run.training, groups_of(self._run.ddp.modules)
        layout = training.layout()
        self._trained = {id(p) for p in parameters_of(training.optimizers) if p.requires_grad}
        shards = {
            one.name: whole_shard(live, one)
            if config.mixed
            else Shard(live, one, ddp.get(id(live)))
            for one in layout.tensors
            if id(live := layout.live[one.name]) in self._trained
        }
        self._outer = OuterState(make_fragments(shards, config.fragments), config)
        self._gpus = gpus_of(shard.parameter for shard in shards.values())
        overlap = config.inner_steps if config.eager else config.overlap_steps
        self._schedule = Schedule(
            config.inner_steps, config.fragments, overlap, context.batch.accumulate
        )
        self._fixed = {f"diloco.{key}": getattr(config, key) for key in _FIXED}
        self._fixed |= {"accumulate": context.batch.accumulate, "trained tensors": len(shards)}
        training.attach(_OUTER, self._outer.tensors(_OUTER), str(self._fixed))
        name, flat = f"{_OUTGOING}/rank{place.rank}", self._outer.outgoing
        self._sharding = " ".join(sorted({shard.layout for shard in shards.values()}))
        outgoing = [StateTensor.whole(name, flat, key_of([place.rank]))] * self._leader.leads
        signature = self._fixed, 1 if config.mixed else place.ranks, self._sharding
        training.attach(_OUTGOING, outgoing, str(signature))
        self._progress = Progress()
        self._history = GroupHistory(place, context.note)
        self._stopwatch = Stopwatch()
        self._pace = OwnPace(self._run, self._schedule, self._report) if config.own_pace else None
        self._joined_at = -1  # step at which this group took the outer weights
        self._counted_to = 0  # step
        self._connected = False
        self._ended: RunEndedError | None = None  # the others finished without this group
        self._interrupted = False  # a stop request came before an exchange or a merge that is due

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
        own = {"diloco": progress, "settings": self._fixed}
        return own | self._end_state() | self._history.state()

    # ---- joining

    def join(self, saved: Mapping[str, Any]) -> None:
        """Continue from this group's own state if it has missed no exchange, else from theirs."""
        self._load_own_end(saved)
        self._load(saved)
        self._history.load(saved, self._run.step)
        run, place, done = self._run, self._place, self._synced
        batch = run.data.group_batch()
        own = Trainer(place.group, batch, self._config.samples_per_step or batch)
        named = run.training.named_parameters().items()
        untrained = {name: one for name, one in named if id(one) not in self._trained}
        self._untrained = Untrained(untrained, whole=self._config.mixed)
        self._untrained.assemble()
        if self._leader.leads:
            self._link = self._connect(own)
        try:
            with self._context.waiting():
                self._enter()
        except BaseException as error:  # the others must not wait for this group
            if self._leader.leads:
                self._link.connection.close()
            self._ended = error if isinstance(error, RunEndedError) else None
            absent = done and isinstance(error, PeerLostError | TimeoutError | RunEndedError)
            if absent and not self._leader.decide(lambda: self._link.connection.fetched_bytes, int):
                return
            if isinstance(error, TimeoutError):  # a restart would only wait as long again
                raise SessionError(f"{place.coordinator}: {error}") from None
            raise
        self._connected, self._passes = True, run.step % self._schedule.accumulate
        self._counted_to, self._stopwatch, progress = run.step, Stopwatch(), self._progress
        self._shard_data()
        if any(one.group == own.group and one.batch != batch for one in progress.roster):
            self._report(
                "this group's batch size has changed: until the next exchange tells the other "
                "groups, some samples may be repeated or skipped"
            )
        if self._config.eager and not self._config.mix:
            self._report(
                "in ftrain's benchmark, diloco=async ends above the loss of a single group, and "
                "diloco=streaming and diloco=async_mix below it: prefer one of those"
            )
        if self._leader.leads:
            self._link.start(self._schedule, None if progress.applied else progress.pending)
        self.at_boundary()

    def _connect(self, own: Trainer) -> DilocoLink:
        place, config = self._place, self._config
        if self._synced:
            place = replace(place, join_timeout_s=_LAST_JOIN_S, patient=False)
        if config.mixed:
            setting = f"diloco.{'own_pace' if config.own_pace else 'mixed_sizes'} (here true)"
            place = replace(place, ranks=1, store="", size_setting=setting)
        return DilocoLink(
            place,
            self._matching_settings(),
            config,
            self._outer,
            own,
            lambda: self._untrained.tensors,
            self._context.stopping,
            lambda: self._progress.record.step,
        )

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
        if not self._config.own_pace:
            progress.roster = tuple(replace(one, steps=-1) for one in progress.roster)
        if (pending := progress.pending) is not None and progress.missed:
            # The outer weights' change is lost, so the model can't be shifted by it.
            progress.missed, progress.since[pending.fragment] = False, pending.step
        if progress.pending is not None and not run.training.restored(_OUTGOING):
            self._report("the ranks have changed, so the pending pseudo-gradient is left out")
            progress.pending = replace(progress.pending, weight=0.0)
            if progress.applied:
                self._outer.keep_preview(progress.pending.fragment)

    def _matching_settings(self) -> MatchingSettings:
        run, config, optimizers = self._run, self._config, self._run.training.optimizers
        settings = {key: value for key, value in asdict(config).items() if key not in _PER_GROUP}
        terms = {
            "replicas": "diloco",
            **{f"diloco.{key}": value for key, value in settings.items()},
            **self._run_settings,
            "the model (a hash of parameter names, shapes and dtypes)": run.training.topology(),
            "the sharding": self._sharding,
            **(run.data.order_settings() if config.mixed else run.data.matching_settings()),
        }
        terms.pop("the batch size", None)
        trained = [p for p in parameters_of(optimizers) if id(p) in self._trained]
        return matching_settings_of(self._context.batch, optimizers, trained, terms)

    def _enter(self) -> None:
        run, decide, mixed = self._run, self._leader.decide, self._config.mixed
        if mixed and self._progress.order_seed is None:
            self._progress.order_seed = run.data.order_seed()
        entry = decide(
            lambda: self._link.enter(self._progress, run.step, self._context.note), Entry
        )
        self._progress = entry.progress
        if entry.branch:
            self._history.begin_branch(entry.branch, run.step)
        if entry.position is not None:
            self._adopt(entry.position, entry.fetched_bytes)
        progress = self._progress
        if mixed and progress.order_seed is not None:
            run.data.share_order(progress.order_seed)
        if not progress.roster:
            self._offer_position(0)
        following: tuple[int, ...] = ()
        kind = tuple[Record, Record] | None
        if formed := decide(lambda: self._link.settle(forming=entry.forming), kind):
            following, progress.record = formed[0].following, formed[1]
            progress.roster = progress.roster or progress.record.roster
        self._serve(following)

    def _adopt(self, position: bytes, fetched_bytes: int) -> None:
        """Continue where another group stands, from the outer weights."""
        run, own_step, alike = self._run, self._run.step, not self._config.mixed
        shared_step = self._progress.record.step
        theirs = run.load_from_peer(position, self._place.group, optimizer_state=False, alike=alike)
        self._history.adopt(theirs, run.step, own_step=own_step, shared_step=shared_step)
        self._load_end(theirs)
        self._progress = progress = msgspec.json.decode(theirs["diloco"], type=Progress)
        progress.since = [run.step] * self._config.fragments
        progress.steps = progress.skipped = 0
        self._joined_at = run.step
        self._before_writing()
        self._untrained.distribute()
        self._outer.reset_model()
        if run.step or own_step:
            own = f"; its own was of step {own_step}" if own_step else ""
            size = f"{fetched_bytes / 1e6:.1f} MB"
            self._report(f"took the fleet's outer state of step {run.step} ({size}{own})")

    def _offer_position(self, number: int) -> None:
        position = bytes(self._run.describe(self.state())[1])
        if self._leader.leads:
            self._link.donor.offer_position(number, position)
        self._run.described = None

    # ---- steps

    def begin_step(self) -> None:
        """Stop before a merge that was put off; fail early if the fleet has removed this group."""
        if self._interrupted:
            raise StopRequested
        if self._connected and self._leader.leads and not self._context.stopping():
            self._link.raise_if_removed()
        if self._pace is not None and not self._passes:
            self._pace.begin_update()

    def before_forward(self) -> None:
        """Refuse to train alone on what the groups were to train together."""
        if not self._connected:
            raise self._ended or SessionError(
                "the training loop can't be entered again: this replica group has left the fleet"
            )

    def before_optimizer(self, optimizer: torch.optim.Optimizer | None) -> None:
        """See :meth:`ReplicaStrategy.before_optimizer`."""
        if self._pace is not None:
            self._pace.updated = True

    def at_boundary(self) -> None:
        """Merge and start the exchanges that are due; after the last step, the final sync."""
        run, pace = self._run, self._pace
        between_updates = run.step % self._schedule.accumulate == 0
        if self._counted_to < run.step:  # a trainer calls this twice for its last step
            self._counted_to = run.step
            self._progress.count(skipped=run.data.idle, update=between_updates)
            if between_updates and not run.data.idle:
                self._stopwatch.count_step()
            if between_updates and pace is not None:
                pace.end_update()
        self._advance(last=run.finished)
        if run.finished:  # a merge may have ended the run
            self._advance(last=True)
        elif between_updates and pace is not None and self._connected and not self._interrupted:
            pace.plan_update(self._must_hurry)

    def _must_hurry(self) -> bool:
        left = self._schedule.until_due(self._run.step, self._run.total_steps)
        with self._context.waiting():
            return self._leader.decide(lambda: self._link.must_hurry(left), bool)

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
            with self._exchanging():
                if pending is not None:
                    self._merge(pending, last=last)
                    from_preview = eager
                elif due is not None:
                    self._start(Purpose.STEP, due, last=last, from_preview=from_preview)
                else:
                    self._start(Purpose.FINAL, progress.final, last=True)

    @contextmanager
    def _exchanging(self) -> Iterator[None]:
        self._before_writing()
        with self._context.waiting():
            StreamEvents(self._gpus).synchronize()  # or queued steps would count as waiting
            with self._stopwatch.waiting():
                yield

    def _start(
        self, purpose: Purpose, index: int, *, last: bool, from_preview: bool = False
    ) -> None:
        progress, outer, step = self._progress, self._outer, self._run.step
        self._check_parameters()
        if (in_time := self._claim(may_stop=not last)) is None:
            self._interrupted = True
            return
        if purpose is Purpose.STEP:
            progress.started = step
        if not in_time:
            outer.outgoing.zero_()
            progress.pending, progress.missed = Header(purpose, step, index), True
            return
        steps = self._schedule.inner_steps * self._schedule.accumulate
        weight = progress.weight(self._place.group, purpose, index, step, steps)
        if purpose is Purpose.FINAL and self._joined_at == step:
            weight = 0.0
        progress.since[index] = step
        finite = Agreement().everyone(outer.prepare(index, weight, from_preview=from_preview))
        if not finite:
            weight = 0.0
            self._start_over()
        if self._config.eager:
            outer.write_preview(index, weight)
        header = Header(purpose, step, index, weight, finite, ends=self._end_requested)
        header = replace(header, steps=progress.steps, skipped=progress.skipped)
        progress.pending, progress.steps, progress.skipped = self._stopwatch.stamp(header), 0, 0
        if self._leader.leads:
            self._link.send(progress.pending)

    def _claim(self, *, may_stop: bool) -> bool | None:
        """See :meth:`DilocoLink.claim`."""
        if self._pace is None:
            return True
        Agreement().everyone(True)  # a group is late until its last rank has arrived
        return self._leader.decide(lambda: self._link.claim(may_stop=may_stop), bool | None)

    def _start_over(self) -> None:
        """Drop the weights and the inner optimizer state that are no longer finite."""
        self._outer.outgoing.zero_()
        self._outer.reset_model()
        self._progress.since = [self._run.step] * self._config.fragments
        for optimizer in self._run.training.hookable():
            kept_by(optimizer).clear()

    def _merge(self, pending: Header, *, last: bool) -> None:
        progress, config, missed = self._progress, self._config, self._progress.missed
        if not progress.applied:
            if (arrived := self._receive(pending, may_stop=not last)) is None:
                self._interrupted = True
                return
            if self._leader.leads:
                self._link.apply(pending, missed=missed)
            progress.record = arrived
        record, at_once = progress.record, pending.step == self._run.step
        mix = config.mix if pending.purpose is Purpose.STEP and not config.eager else 0.0
        whole_model = at_once and not mix and config.fragments == 1
        final = pending.purpose is Purpose.FINAL or (last and whole_model)
        if missed and not final:
            self._outer.shift(pending.fragment)
        elif at_once or not config.eager:  # else the next exchange starts now, and writes the model
            self._outer.merge(pending.fragment, mix)
        if final:
            progress.final = pending.fragment + 1
        progress.pending, progress.applied, progress.missed = None, False, False
        if record.ends:
            self._end_here()
        self._take_roster(record)
        if self._log is not None:
            self._log.write(record, config.inner_steps)
        if self._pace is not None:
            self._pace.merged(record.step, missed=missed)
        for group in record.rejected:
            self._report(
                f"step {record.step}: the pseudo-gradient of replica group {group} is not finite "
                "and was left out; that group continues from the outer weights with a new inner "
                "optimizer state"
            )

    def _receive(self, pending: Header, *, may_stop: bool) -> Record | None:
        """The pending exchange's record; None if this group stops without merging it."""
        record: Record | None = self._leader.decide(
            lambda: self._link.receive(self.groups, may_stop=may_stop), Record | None
        )
        if not Agreement().everyone(record is not None) or record is None:
            return None
        if (record.purpose, record.step) != (pending.purpose, pending.step):
            raise unequal_steps(pending.step, record.step)  # it was late for another exchange
        return record

    def _take_roster(self, record: Record) -> None:
        self._progress.roster = record.roster
        self._shard_data()
        self._serve(record.following)
        if record.admitted:
            self._offer_position(record.round)

    def _serve(self, following: tuple[int, ...]) -> None:
        """Hold what these joining groups fetch, and nothing for others."""
        if self._leader.leads:
            self._link.donor.keep_only(following)
        if following:
            self._untrained.assemble()
        else:
            self._untrained.release()

    def _shard_data(self) -> None:
        roster, place = self._progress.roster, self.groups.index(self._place.group)
        self._run.data.shard_samples([trainer.batch for trainer in roster], place)
        if self._pace is not None:
            self._pace.follow(self._progress, place)

    def _before_writing(self) -> None:
        self._context.before_writing()
        reshard(self._run.training.models.values())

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

    def finish(self) -> None:
        """Complete the final sync, and let failed or joining groups fetch its result."""
        if not self._connected:
            return
        self._interrupted = False
        self._advance(last=True)
        if self._leader.leads:
            self._link.end_run(_RETURN_S)
        deadline_s = self._config.deadline_s
        calls = 0  # counted, not timed: all ranks of the group must leave together
        with self._context.waiting(), suppress(FleetLeftError):
            while True:
                record = self._leader.decide(lambda: self._link.roll_call(), Record)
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
        self._connected = self._run.data.idle = False
        if not (self._synced or self._context.stopping()):
            self._report(
                f"the loop was left at step {self._run.step} without DiLoCo's final sync, so this "
                "model holds only its own group's weights"
            )
        if self._leader.leads:
            self._link.close()
        with suppress(PeerLostError):
            self._leader.fail(FleetLeftError("rank 0 of this replica group has left its loop"))
        if self._log is not None:
            self._log.close()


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
    if context.run.total_steps is None and not context.run.data.sharded_over_groups:
        raise SessionError(
            "DiLoCo's groups must end at the same step, and ftrain does not shard this data over "
            "them: pass Session(total_steps=...)"
        )
