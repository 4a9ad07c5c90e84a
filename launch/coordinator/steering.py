"""Translates the settings of quarantine, drains, resizes and memory for the membership machine."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import MemoryLevel
from ftrain.configs.schema import DetectionConfig, FtrainConfig
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy
from ftrain.recovery.protocol.membership.quarantine import QuarantinePolicy
from ftrain.recovery.protocol.membership.records import NearLimit, StepDown

TICK_S = 0.05
_HOUR_S = 3600.0
_DRAIN_DELAY_S = 1.0  # a scheduler's signals to all hosts arrive within this time


def quarantine_policy(
    config: DetectionConfig, tick_s: float, replace_timeout_s: float = 0.0
) -> QuarantinePolicy:
    """The policy, with times in ticks of ``tick_s``."""
    return QuarantinePolicy(
        failures_max=config.node_failures_max if config.enabled else 0,
        stop_ticks=_ticks(config.stop_timeout_s, tick_s),
        quarantine_ticks=_ticks(config.quarantine_s, tick_s),
        spare_ticks=_ticks(config.spare_timeout_s, tick_s),
        replace_ticks=_ticks(replace_timeout_s, tick_s) if replace_timeout_s else 0,
        hour_ticks=_ticks(_HOUR_S, tick_s),
        swaps_per_hour_max=config.swaps_per_hour_max,
        health_checks=bool(config.health_command.strip()),
        health_ticks=_ticks(config.health_timeout_s, tick_s),
    )


def drain_ticks(job: JobSpec, tick_s: float) -> int:
    """The delay from SIGTERM at a node to its swap; -1: SIGTERM stops the job."""
    possible = (job.spares > 0 or job.elastic) and job.config.snapshot.enabled
    return _ticks(_DRAIN_DELAY_S, tick_s) if job.config.launch.drain and possible else -1


def elastic_policy(job: JobSpec, tick_s: float) -> ElasticPolicy:
    """The policy of an elastic job, with times in ticks of ``tick_s``."""
    launch = job.config.launch
    return ElasticPolicy(
        nodes_min=launch.min_nodes,
        last_call_ticks=_ticks(launch.last_call_s, tick_s),
        timeout_ticks=_ticks(launch.join_timeout_s, tick_s),
        sizes=launch.sizes if launch.global_accumulation else (),
    )


def usable_step_down(stored: StepDown | None, config: FtrainConfig) -> StepDown | None:
    """An earlier launch's step down, as far as this launch's settings allow it."""
    if stored is None or not config.snapshot.enabled:
        return None
    if stored.level is MemoryLevel.LEAN and config.snapshot.lean == "never":
        return None
    if stored.level is MemoryLevel.CHECKPOINTS and not config.checkpoint.enabled:
        return replace(stored, level=MemoryLevel.NO_PARITY)
    return stored


def usable_near_limit(stored: Iterable[NearLimit], config: FtrainConfig) -> tuple[NearLimit, ...]:
    """An earlier launch's nodes near their limit, with the step downs that this one allows."""
    found = ((one, usable_step_down(one.step_down, config)) for one in stored)
    return tuple(replace(one, step_down=usable) for one, usable in found if usable is not None)


def _ticks(seconds: float, tick_s: float) -> int:
    return max(1, round(min(seconds, 1e12) / tick_s))  # `inf` means never
