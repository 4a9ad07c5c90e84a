"""``Session(replicas="diloco")``: connects the step lifecycle to the outer optimizer.

The package's docstring defines *exchange*, *contribution*, *merge*, *preview* and *roster*.  An
exchange is *pending* from its start until its merge, and at most one is pending at a time.  A
*roll call* is an exchange without tensors, which only establishes who is present.  A group's
*position* is its non-tensor state, such as the step, the schedulers and the data position.

Exchanges start and merge at fixed step boundaries, just before the snapshot.  So without
``diloco.own_pace``, results do not depend on timing.  A snapshot holds the pending contribution,
which a resumed group sends again.

Each rank normally exchanges its own shard with the same-numbered ranks of the other groups.  If the
groups may differ in size (``config.mixed``), only rank 0 *leads*: it alone has a link and the outer
state, and ``Leader.decide`` passes its results on.  Otherwise every rank leads.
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
from ftrain.runtime.base.agreement import Agreement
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

# Prefixes of the tensors in a snapshot: the outer state, and the pending contribution.
_OUTER = "diloco"
_OUTGOING = "diloco.outgoing"
_PER_GROUP_KEYS = ("samples_per_step", "deadline_s")  # config keys that need not match
# Config keys that can't change during a run, because the saved outer state depends on them.
_FIXED_KEYS = ("inner_steps", "fragments", "overlap_steps", "eager", "error_feedback")
_LAST_JOIN_S = 3.0  # the join timeout of a group that had already completed the final sync
_RETURN_S = 10.0  # how long failed groups have to come back after the final sync
_ROLL_CALL_S = 0.25  # the pause between roll calls meanwhile


class DilocoStrategy(ReplicaStrategy):
    """DiLoCo, with fragments, overlap and eager updates as configured.

    Each rank's lifecycle creates one for every generation, before the restore, and calls it from
    the training thread.  :class:`ReplicaStrategy` gives the order of the calls, and most of the
    work is in :meth:`at_boundary`.  The constructor raises SessionError if DiLoCo can't train this
    Session.  ``log`` gets a line for each merged exchange.
    """

    _link: DilocoLink  # exists only on ranks that lead, from join() on

    def __init__(
        self,
        context: StrategyContext,
        place: FleetPlace,
        config: DilocoConfig,
        log: RoundLog | None = None,
    ) -> None:
        super().__init__(context)
        _check_session(context, place)
        self._run = context.run
        self._place = place
        self._config = config
        self._log = log if place.rank == 0 else None
        self._leader = Leader(place.store, place.rank, place.ranks if config.mixed else 1)

        training = self._run.training
        # The id() of each parameter that has outer state.
        self._trained = {id(p) for p in parameters_of(training.optimizers) if p.requires_grad}
        shards = self._make_shards()
        self._outer = OuterState(make_fragments(shards, config.fragments), config)
        self._gpus = gpus_of(shard.parameter for shard in shards.values())
        # An eager exchange is merged a whole round later.
        overlap = config.inner_steps if config.eager else config.overlap_steps
        self._schedule = Schedule(
            config.inner_steps, config.fragments, overlap, context.batch.accumulate
        )
        self._fixed = {f"diloco.{key}": getattr(config, key) for key in _FIXED_KEYS}
        self._fixed |= {"accumulate": context.batch.accumulate, "trained tensors": len(shards)}
        self._sharding = " ".join(sorted({shard.layout for shard in shards.values()}))
        self._attach_to_snapshots()

        self._progress = Progress()
        self._history = GroupHistory(place, context.note)
        self._stopwatch = Stopwatch()
        self._pace = OwnPace(self._run, self._schedule, self._report) if config.own_pace else None
        self._joined_at = -1  # the step at which this group took another's position, if it did
        self._counted_to = 0  # the newest step that at_boundary() has counted
        self._connected = False
        # Set if the other groups have finished the run without this one.
        self._run_ended: RunEndedError | None = None
        # A stop request has put off a start or a merge that was due.  The resumed run makes it up.
        self._interrupted = False

    def _make_shards(self) -> dict[str, Shard]:
        """Return this rank's part of each trained parameter, by name and in model order."""
        ddp_groups = groups_of(self._run.ddp.modules)
        layout = self._run.training.layout()
        shards: dict[str, Shard] = {}
        for state in layout.tensors:
            parameter = layout.live[state.name]
            if id(parameter) not in self._trained:
                continue
            if self._config.mixed:
                shards[state.name] = whole_shard(parameter, state)
            else:
                shards[state.name] = Shard(parameter, state, ddp_groups.get(id(parameter)))
        return shards

    def _attach_to_snapshots(self) -> None:
        """Have the outer state and the pending contribution saved and restored with the model."""
        training = self._run.training
        rank = self._place.rank
        training.attach(_OUTER, self._outer.tensors(_OUTER), str(self._fixed))

        # The contribution is one flat buffer per rank, which can't be resharded.  Its signature
        # therefore has the ranks and the sharding, and a restore skips it if those have changed.
        buffer = StateTensor.whole(f"{_OUTGOING}/rank{rank}", self._outer.outgoing, key_of([rank]))
        leading_ranks = 1 if self._config.mixed else self._place.ranks
        signature = self._fixed, leading_ranks, self._sharding
        training.attach(_OUTGOING, [buffer] if self._leader.leads else [], str(signature))

    @property
    def connected(self) -> bool:
        """True from a successful :meth:`join` until :meth:`close`."""
        return self._connected

    @property
    def groups(self) -> tuple[int, ...]:
        """The groups of the roster, which have been training since the newest merge."""
        return tuple(trainer.group for trainer in self._progress.roster)

    def state(self) -> dict[str, Any]:
        """Return the values that go into each snapshot, and to a joining group.

        They are the progress in the schedule and the settings that it depends on, any early end of
        the run, and the state's history.
        """
        progress = msgspec.json.encode(self._progress)
        own = {"diloco": progress, "settings": self._fixed}
        return own | self._end_state() | self._history.state()

    # ---- joining

    def join(self, saved: Mapping[str, Any]) -> None:
        """Join the fleet: with this group's state if it has missed no exchange, else with theirs.

        The lifecycle calls this once on every rank, after the group's own restore.  ``saved`` is
        the restored :meth:`state`, which is empty in a new run.  A group that had completed the
        final sync may return without having joined.

        Raises RunEndedError if the others have finished, FleetLeftError if this group has to
        restart, and SessionError after a timeout or if a fixed setting has changed.
        """
        self._load_own_end(saved)
        self._load_progress(saved)
        self._history.load(saved, self._run.step)
        run = self._run
        place = self._place
        was_synced = self._synced

        batch = run.data.group_batch()
        own = Trainer(place.group, batch, self._config.samples_per_step or batch)
        named = run.training.named_parameters().items()
        untrained = {name: tensor for name, tensor in named if id(tensor) not in self._trained}
        self._untrained = Untrained(untrained, whole=self._config.mixed)
        self._untrained.assemble()
        if self._leader.leads:
            self._link = self._connect(own)

        try:
            with self._context.waiting():
                self._enter()
        except BaseException as error:  # whatever it is, the others must not wait for this group
            if self._leader.leads:
                self._link.connection.close()
            self._run_ended = error if isinstance(error, RunEndedError) else None
            # A group that has finished needs no fleet, unless a transfer has damaged its state.
            if was_synced and isinstance(error, PeerLostError | TimeoutError | RunEndedError):
                fetched = self._leader.decide(lambda: self._link.connection.fetched_bytes, int)
                if not fetched:
                    return
            # A SessionError ends the job, because a restart would only wait as long again.
            if isinstance(error, TimeoutError):
                raise SessionError(f"{place.coordinator}: {error}") from None
            raise
        self._begin_training(own)

    def _begin_training(self, own: Trainer) -> None:
        """Complete a join: shard the data, and resume what was pending or due at this step."""
        self._connected = True
        self._passes = self._run.step % self._schedule.accumulate
        self._counted_to = self._run.step
        self._stopwatch = Stopwatch()  # the time spent joining must not count as training
        progress = self._progress
        self._shard_data()

        if any(old.group == own.group and old.batch != own.batch for old in progress.roster):
            self._report(
                "this group's batch size has changed: until the next exchange tells the other "
                "groups, some samples may be repeated or skipped"
            )
        if self._config.eager and not self._config.mix:
            self._report(
                "in ftrain's benchmark, diloco=async ends above the loss of a single group, and "
                "diloco=streaming and diloco=async_mix below it: prefer one of those"
            )

        # A pending contribution is sent again, unless the outer state already includes it.
        if self._leader.leads:
            self._link.start(self._schedule, None if progress.applied else progress.pending)
        self.at_boundary()

    def _connect(self, own: Trainer) -> DilocoLink:
        """Create the link of a rank that leads; ``own`` describes this group to the others."""
        place = self._place
        config = self._config
        if self._synced:
            place = replace(place, join_timeout_s=_LAST_JOIN_S, patient=False)
        if config.mixed:  # to the fleet, this is a group of one rank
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

    def _load_progress(self, saved: Mapping[str, Any]) -> None:
        """Restore the progress from the ``saved`` state, and adapt it to this launch."""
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

        progress = msgspec.json.decode(saved["diloco"], type=Progress)
        self._progress = progress
        # If total_steps was raised after a final sync, the new end needs another.
        if not run.finished:
            progress.final = -1
        # If diloco.own_pace was turned off, every group trains all steps again.
        if not self._config.own_pace:
            progress.roster = tuple(replace(trainer, steps=-1) for trainer in progress.roster)

        # After a missed exchange, the model would be shifted by the change of the outer weights.
        # That change is lost in a restart, so merge as usual, which gives up the unsent progress.
        pending = progress.pending
        if pending is not None and progress.missed:
            progress.missed = False
            progress.since[pending.fragment] = pending.step

        if progress.pending is not None and not run.training.restored(_OUTGOING):
            self._report("the ranks have changed, so the pending pseudo-gradient is left out")
            progress.pending = replace(progress.pending, weight=0.0)
            # With eager updates, the lost buffer held the preview by then.  Compute a substitute.
            if progress.applied:
                self._outer.keep_preview(progress.pending.fragment)

    def _matching_settings(self) -> MatchingSettings:
        """Return the settings that must be equal in all groups, for the coordinator to compare."""
        run = self._run
        config = self._config
        optimizers = run.training.optimizers
        keys = {key: value for key, value in asdict(config).items() if key not in _PER_GROUP_KEYS}
        settings = {
            "replicas": "diloco",
            **{f"diloco.{key}": value for key, value in keys.items()},
            **self._run_settings,
            "the model (a hash of parameter names, shapes and dtypes)": run.training.topology(),
            "the sharding": self._sharding,
            **(run.data.order_settings() if config.mixed else run.data.matching_settings()),
        }
        settings.pop("the batch size", None)  # it may differ, since the roster lists each group's
        trained = [p for p in parameters_of(optimizers) if id(p) in self._trained]
        return matching_settings_of(self._context.batch, optimizers, trained, settings)

    def _enter(self) -> None:
        """Enter the fleet through the link, and bring all ranks to the state that results."""
        run = self._run
        decide = self._leader.decide
        mixed = self._config.mixed
        # Groups of different sizes may shuffle differently, so all use the seed in the progress.
        # This group's own stays there only if it does not take another group's position.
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

        # Before the first roster there is no exchange to be admitted in, so groups that join fetch
        # the position under the number 0.
        if not progress.roster:
            self._offer_position(0)
        following: tuple[int, ...] = ()
        records = decide(
            lambda: self._link.settle(forming=entry.forming), tuple[Record, Record] | None
        )
        if records:  # the fleet has just formed
            roll_call, newest = records
            following = roll_call.following
            progress.record = newest
            progress.roster = progress.roster or newest.roster
        self._serve(following)

    def _adopt(self, position: bytes, fetched_bytes: int) -> None:
        """Continue from another group's ``position``, and from the outer weights just fetched.

        This group's local weights are lost, but it keeps its inner optimizer state.
        """
        run = self._run
        own_step = run.step
        alike = not self._config.mixed
        shared_step = self._progress.record.step
        theirs = run.load_from_peer(position, self._place.group, optimizer_state=False, alike=alike)
        self._history.adopt(theirs, run.step, own_step=own_step, shared_step=shared_step)
        self._load_end(theirs)

        # Take the donor's place in the schedule, but not its count of unsent steps.
        progress = msgspec.json.decode(theirs["diloco"], type=Progress)
        self._progress = progress
        progress.since = [run.step] * self._config.fragments
        progress.steps = 0
        progress.skipped = 0
        self._joined_at = run.step

        self._before_writing()
        self._untrained.distribute()
        self._outer.reset_model()
        # In a new run, all groups but one fetch the initial state, which is not worth a message.
        if run.step or own_step:
            own = f"; its own was of step {own_step}" if own_step else ""
            size = f"{fetched_bytes / 1e6:.1f} MB"
            self._report(f"took the fleet's outer state of step {run.step} ({size}{own})")

    def _offer_position(self, number: int) -> None:
        """Offer this group's position to the groups that the exchange ``number`` has admitted."""
        position = bytes(self._run.describe(self.state())[1])
        if self._leader.leads:
            self._link.donor.offer_position(number, position)
        # describe() caches its result, but the state may change again at this boundary.
        self._run.described = None

    # ---- steps

    def begin_step(self) -> None:
        """Stop if an exchange was put off, and fail early if the fleet has removed this group."""
        if self._interrupted:
            raise StopRequested
        if self._connected and self._leader.leads and not self._context.stopping():
            self._link.raise_if_removed()
        if self._pace is not None and not self._passes:
            self._pace.begin_update()

    def before_forward(self) -> None:
        """Raise if this group is not in the fleet, since it must not train on alone."""
        if not self._connected:
            raise self._run_ended or SessionError(
                "the training loop can't be entered again: this replica group has left the fleet"
            )

    def before_optimizer(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Tell the pace that the script steps an optimizer.  Inner steps need no other group."""
        if self._pace is not None:
            self._pace.updated = True

    def at_boundary(self) -> None:
        """Merge and start the exchanges that are due; after the last step, run the final sync.

        The lifecycle calls this on every rank after each step, before the snapshot.  It blocks
        only at a boundary where something is due, and may then change the model's weights.
        """
        run = self._run
        pace = self._pace
        between_updates = run.step % self._schedule.accumulate == 0
        # Count each step once: join() also calls this, and a trainer calls it twice at its end.
        if self._counted_to < run.step:
            self._counted_to = run.step
            self._progress.count(skipped=run.data.idle, update=between_updates)
            if between_updates and not run.data.idle:
                self._stopwatch.count_step()
            if between_updates and pace is not None:
                pace.end_update()

        self._advance(last=run.finished)
        if run.finished:  # a merge may just have ended the run, at some group's request
            self._advance(last=True)
        elif between_updates and pace is not None and self._connected and not self._interrupted:
            pace.plan_update(self._must_hurry)

    def _must_hurry(self) -> bool:
        """Return, alike on all ranks, whether to skip ahead to an exchange that others wait in."""
        steps_left = self._schedule.until_due(self._run.step, self._run.total_steps)
        with self._context.waiting():
            return self._leader.decide(lambda: self._link.must_hurry(steps_left), bool)

    def _advance(self, *, last: bool) -> None:
        """Do all that is due at this boundary; ``last`` says that no step follows it.

        Each iteration does the first of these that applies, until none does:

        1. Merge the pending exchange, if its overlap is over or another exchange has to start.
        2. Start the exchange that the schedule has for this step.
        3. After the last step, start the final sync of the next fragment.
        """
        progress = self._progress
        step = self._run.step
        eager = self._config.eager
        if last:
            progress.final = max(0, progress.final)
        last = progress.final >= 0  # a restored or adopted final sync goes on too
        from_preview = False

        while not (self._synced or self._interrupted):
            pending = progress.pending
            due_fragment = None
            if progress.started < step:
                # An eager run ends with a shorter round, whatever the schedule says.
                due_fragment = 0 if eager and last else self._schedule.due(step)
            merge_due = pending is not None and step >= self._schedule.merge_step(pending.step)
            if not (last or merge_due or due_fragment is not None):
                return

            with self._exchanging():
                if pending is not None:
                    self._merge(pending, last=last)
                    from_preview = eager
                elif due_fragment is not None:
                    self._start(Purpose.STEP, due_fragment, last=last, from_preview=from_preview)
                else:
                    self._start(Purpose.FINAL, progress.final, last=True)

    @contextmanager
    def _exchanging(self) -> Iterator[None]:
        """Make the model safe to write, and count the block's time as waiting for other groups."""
        self._before_writing()
        with self._context.waiting():
            # Steps that are still queued on the GPU must count as training, not as waiting.
            StreamEvents(self._gpus).synchronize()
            with self._stopwatch.waiting():
                yield

    def _start(
        self, purpose: Purpose, index: int, *, last: bool, from_preview: bool = False
    ) -> None:
        """Compute the contribution to fragment ``index``, and start its exchange in the background.

        ``last``: the run is ending, so a stop request is ignored.  ``from_preview``: this round's
        inner steps began at a preview, and not at the outer weights.
        """
        progress = self._progress
        outer = self._outer
        step = self._run.step
        self._check_parameters()
        in_time = self._claim(may_stop=not last)
        if in_time is None:
            self._interrupted = True
            return
        if purpose is Purpose.STEP:
            progress.started = step
        if not in_time:
            # The exchange has run without this group, which only has to merge the result.  Its
            # progress stays in the model, and goes into the fragment's next contribution.
            outer.outgoing.zero_()
            progress.pending = Header(purpose, step, index)
            progress.missed = True
            return

        round_steps = self._schedule.inner_steps * self._schedule.accumulate
        weight = progress.weight(self._place.group, purpose, index, step, round_steps)
        # A group that has joined at the last step has no progress, and would dilute the average.
        if purpose is Purpose.FINAL and self._joined_at == step:
            weight = 0.0
        progress.since[index] = step
        finite = Agreement().everyone(outer.prepare(index, weight, from_preview=from_preview))
        if not finite:
            weight = 0.0
            self._discard_local_state()
        if self._config.eager:
            outer.write_preview(index, weight)

        header = Header(purpose, step, index, weight, finite, ends=self._end_requested)
        header = replace(header, steps=progress.steps, skipped=progress.skipped)
        progress.pending = self._stopwatch.stamp(header)
        progress.steps = 0
        progress.skipped = 0
        if self._leader.leads:
            self._link.send(progress.pending)

    def _claim(self, *, may_stop: bool) -> bool | None:
        """Return whether this group is in time for the next exchange; None if it stops first.

        Only with ``diloco.own_pace`` can an exchange run without a group.
        """
        if self._pace is None:
            return True
        Agreement().everyone(True)  # a barrier: a group is late until its last rank has arrived
        return self._leader.decide(lambda: self._link.claim(may_stop=may_stop), bool | None)

    def _discard_local_state(self) -> None:
        """Recover from non-finite weights: take the outer ones, and clear the inner optimizers."""
        self._outer.outgoing.zero_()
        self._outer.reset_model()
        self._progress.since = [self._run.step] * self._config.fragments
        for optimizer in self._run.training.hookable():
            kept_by(optimizer).clear()

    def _merge(self, pending: Header, *, last: bool) -> None:
        """Wait for the ``pending`` exchange, take its outer step, and update the model.

        Unless the run is at its ``last`` step, a stop request leaves the exchange pending.
        """
        progress = self._progress
        config = self._config
        missed = progress.missed
        if not progress.applied:
            received = self._receive(pending, may_stop=not last)
            if received is None:
                self._interrupted = True
                return
            if self._leader.leads:
                self._link.apply(pending, missed=missed)
            progress.record = received
        record = progress.record

        no_overlap = pending.step == self._run.step
        mix = config.mix if pending.purpose is Purpose.STEP and not config.eager else 0.0
        # A last merge that sets the whole model to the outer weights serves as the final sync.
        resets_model = no_overlap and not mix and config.fragments == 1
        final = pending.purpose is Purpose.FINAL or (last and resets_model)
        # After an eager overlap, the model is left alone.  The next exchange starts at this same
        # boundary, needs the local weights, and then writes its preview.
        if missed and not final:
            self._outer.shift(pending.fragment)
        elif no_overlap or not config.eager:
            self._outer.merge(pending.fragment, mix)

        if final:
            progress.final = pending.fragment + 1
        progress.pending = None
        progress.applied = False
        progress.missed = False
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
        """Wait for the pending exchange's record; return None if this group stops first."""
        record: Record | None = self._leader.decide(
            lambda: self._link.receive(self.groups, may_stop=may_stop), Record | None
        )
        # The ranks see a stop request at different times.  Either all of them merge, or none.
        if not Agreement().everyone(record is not None) or record is None:
            return None
        # A late group learns only here which exchange it has missed.
        if (record.purpose, record.step) != (pending.purpose, pending.step):
            raise unequal_steps(pending.step, record.step)
        return record

    def _take_roster(self, record: Record) -> None:
        """Shard the data over the record's roster, and offer joining groups what they need."""
        self._progress.roster = record.roster
        self._shard_data()
        self._serve(record.following)
        if record.admitted:
            self._offer_position(record.round)

    def _serve(self, following: tuple[int, ...]) -> None:
        """Keep the copies that the ``following`` groups still have to fetch, and free the rest."""
        if self._leader.leads:
            self._link.donor.keep_only(following)
        if following:
            self._untrained.assemble()
        else:
            self._untrained.release()

    def _shard_data(self) -> None:
        """Divide the rest of the epoch among the roster's groups, by their batch sizes."""
        roster = self._progress.roster
        index = self.groups.index(self._place.group)
        self._run.data.shard_samples([trainer.batch for trainer in roster], index)
        if self._pace is not None:
            self._pace.follow(self._progress, index)

    def _before_writing(self) -> None:
        """Let a snapshot finish reading the parameters, and drop FSDP's gathered copies of them."""
        self._context.before_writing()
        reshard(self._run.training.models.values())

    def _check_parameters(self) -> None:
        """Raise SessionError if the script trains a parameter that has no outer state."""
        parameters = parameters_of(self._run.training.optimizers)
        if any(p.requires_grad and id(p) not in self._trained for p in parameters):
            raise SessionError(
                "a parameter is being trained that was frozen, or in no optimizer, when the "
                "Session was created, so DiLoCo has no outer state for it: create the Session "
                "with it unfrozen and in the optimizer, and freeze it afterwards"
            )

    def _report(self, text: str) -> None:
        """Show a message to the user, once for the whole group."""
        if self._place.rank == 0:
            self._context.note(text)

    # ---- ending

    @property
    def _synced(self) -> bool:
        """Whether the final sync has averaged every fragment."""
        return self._progress.final == self._config.fragments

    def finish(self) -> None:
        """Complete the final sync, and let failed or joining groups fetch its result.

        The lifecycle calls this on every rank when the run is complete.  The groups hold roll calls
        until none is lost or still fetching, or until the time for those is up.
        """
        if not self._connected:
            return
        self._interrupted = False
        self._advance(last=True)
        if self._leader.leads:
            self._link.end_run(_RETURN_S)

        deadline_s = self._config.deadline_s
        # The time is counted in pauses and not by a clock, so that all ranks leave together.
        pauses = 0
        # The model is final, so losing the fleet is harmless from here on.
        with self._context.waiting(), suppress(FleetLeftError):
            while True:
                record = self._leader.decide(lambda: self._link.roll_call(), Record)
                self._take_roster(record)
                # An admitted group has yet to fetch the position.  The next roll call waits for it.
                if record.admitted:
                    continue
                limit_s = deadline_s if record.following else min(deadline_s, _RETURN_S)
                if not (record.following or record.lost) or pauses * _ROLL_CALL_S >= limit_s:
                    return
                pauses += 1
                time.sleep(_ROLL_CALL_S)  # only the next roll call tells who is back

    def close(self) -> None:
        """Leave the fleet gracefully.  Further calls do nothing."""
        if not self._connected:
            return
        self._connected = False
        self._run.data.idle = False
        if not (self._synced or self._context.stopping()):
            self._report(
                f"the loop was left at step {self._run.step} without DiLoCo's final sync, so this "
                "model holds only its own group's weights"
            )

        if self._leader.leads:
            self._link.close()
        # Ranks that are still in their loop would otherwise wait for rank 0 forever.
        with suppress(PeerLostError):
            self._leader.fail(FleetLeftError("rank 0 of this replica group has left its loop"))
        if self._log is not None:
            self._log.close()


def _check_session(context: StrategyContext, place: FleetPlace) -> None:
    """Raise SessionError if the Session lacks something that DiLoCo needs."""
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
