"""Measures rates from the snapshot managers' notices, and warns of a slow network."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Self

from ftrain.comms.protocol.messages import Formation, MeasuredRates
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.output.formatting import age_text, size_text
from ftrain.launch.common.run_files.events import (
    Event,
    FetchedEvent,
    ParityData,
    ParityEvent,
    RebuiltEvent,
    WrittenEvent,
)
from ftrain.launch.common.validation.parity_groups import guard_groups
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.recovery.protocol.rates import SLOW_REBUILD_S, RateMeter, planner_rates


class JobRates(JobFeature):
    """The rates of one launch; ``stored`` are those that its earlier coordinators have measured."""

    def __init__(
        self, config: FtrainConfig, stored: MeasuredRates, warn: Callable[[str], None]
    ) -> None:
        self._config = config
        self._meter = RateMeter(stored)
        self._warn = warn

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Continue from the rates in the machine's state."""
        return cls(job.spec.config, job.machine.hard.rates, job.log.announce_warning)

    def on_notice(self, event: Event, node: int) -> None:
        """Have the machine store the rates if they have changed."""
        machine = self._job.machine
        rates = self.hear(event, machine.hard.formation)
        if rates != machine.hard.rates:
            self._job.input(machine.measured, rates)

    def hear(self, event: Event, formation: Formation | None) -> MeasuredRates:
        """Take any notice of a node; returns the rates to store."""
        match event:
            case ParityEvent(data=made) if formation is not None:
                state_bytes = self._state_bytes(made, formation)
                self._meter.parity_round(made.fetched_bytes, made.fetch_s, state_bytes)
                self._warn_if_slow(state_bytes)
            case RebuiltEvent(data=rebuilt) if formation is not None:
                lost = sum(rebuilt.node in one.group for one in formation.restore.rebuilds)
                self._meter.rebuilt(rebuilt.nbytes, rebuilt.seconds, max(1, lost))
                self._warn_if_slow(rebuilt.nbytes)
            case FetchedEvent(data=fetched):
                self._meter.fetched(fetched.nbytes, fetched.seconds)
                self._warn_if_slow(fetched.nbytes)
            case WrittenEvent(data=written):
                limit = self._config.checkpoint.bytes_per_s_max
                # Reads have no limit, so a write that the limit has slowed says nothing about them.
                if not limit or written.nbytes < written.seconds * limit / 2:
                    self._meter.written(written.nbytes, written.seconds)
        return self._meter.measured

    def _state_bytes(self, made: ParityData, formation: Formation) -> int:
        groups = guard_groups(formation.places, self._config.snapshot)
        own = (group for group in groups if made.node in group.nodes and group.parity)
        return next((made.nbytes * group.data // group.parity for group in own), made.nbytes)

    def _warn_if_slow(self, state_bytes: int) -> None:
        measured = self._meter.measured
        rate = planner_rates(measured).parity_bytes_per_s
        if measured.warned or not rate or state_bytes / rate < SLOW_REBUILD_S:
            return
        self._meter.measured = replace(measured, warned=True)
        used = self._config.snapshot.interfaces or "the interface of launch.host"
        self._warn(
            f"rebuilding a lost node may take {age_text(state_bytes / rate)}: it has"
            f" {size_text(state_bytes)} of state, and snapshot traffic reached"
            f" {size_text(round(rate))}/s on {used}. If the hosts have a faster network, name it"
            " in snapshot.interfaces (docs/reference/parity.md#network)"
        )
