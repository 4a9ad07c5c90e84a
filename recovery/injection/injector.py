"""The fault injector: injects faults into a running job on a schedule and records them.

The supervisor starts ``python -m ftrain.recovery.injection --job <run_dir>/job.json``. The injector
sees the job only through node files and telemetry pages. It writes ``fault_begin`` and
``fault_end`` events to ``<run_dir>/faults.jsonl``, which ``faults.replay`` can replay.

A fault that runs inside a rank, or in a phase too short to hit from outside (the optimizer step, a
step boundary), is armed in the rank's telemetry page, and the rank triggers it.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from ftrain.comms.errors import ConfigError, FtrainError, RunDirectoryError
from ftrain.comms.files import strict_path
from ftrain.comms.host.process import die_with_parent, ignore_stop_signals
from ftrain.comms.job import JobSpec, read_job
from ftrain.comms.monitoring.events import EventLog, read_events
from ftrain.comms.protocol.phases import Phase
from ftrain.configs.schema import FaultConfig, FaultsConfig, LaunchConfig, public_name
from ftrain.recovery.injection.actions import FaultAction, Tools
from ftrain.recovery.injection.degradations import DEGRADATIONS, SUSTAINED, Degradation
from ftrain.recovery.injection.fault_log import read_faults
from ftrain.recovery.injection.faults import (
    CATALOGUE,
    LINK_FAULTS,
    NUMERICAL_FAULTS,
    PHASES,
    FaultKind,
    Target,
    check_fault,
    check_schedule,
)
from ftrain.recovery.injection.job_view import JobView, RankView
from ftrain.recovery.injection.links import check_link_control
from ftrain.recovery.injection.numerical import ONCE, NumericalFault
from ftrain.recovery.injection.step_holds import HoldWriter, StepHold, uses_holds
from ftrain.recovery.injection.targets import check_memory_trap

FAULTS_FILE = "faults.jsonl"
_LOG_BYTES_MAX = 64 * 1024 * 1024
_NEAR_S = 0.0005  # between two looks when the moment is near
_FAR_S = 0.05
_ARM_S = 0.05  # what arming a rank may take
_ORDER_S = 0.002
_PHASE_MISSES = 4  # steps in which the wanted phase was too short to be seen; then any will do


class Injector:
    """Injects faults into one job. :meth:`run` returns the ``fault_end`` events."""

    def __init__(self, job: JobSpec, faults: Sequence[FaultConfig], seed: int) -> None:
        check_host(faults, job.config.launch)
        self._job = job
        group = min(job.config.fleet.numbers, default=-1)
        self._faults = [replace(fault, group=group) for fault in faults]
        self._seed = f"{seed}/{group}" if group >= 0 else str(seed)  # else all are hit at once
        self._began_s = time.monotonic()
        self._job_view = JobView(job.run_dir, job.all_nodes)
        self._log = EventLog(Path(job.run_dir) / FAULTS_FILE, _LOG_BYTES_MAX)
        self._tools = Tools(
            Path(job.run_dir),
            Path(job.config.fleet.directory),
            self._job_view,
            self._log,
            self._check_running,
            HoldWriter(job.run_dir),
            job.front_pid,
        )

    async def run(self, *, hold_ranks: bool = False) -> list[dict[str, Any]]:
        """Commit every fault of the schedule, each when it is due.

        With ``hold_ranks``, ranks that start from now on wait for the injector at a fault's step.
        """
        counts = Counter(fault.at_step for fault in self._faults if _may_wait_for_others(fault))
        together = {step: asyncio.Barrier(count) for step, count in counts.items() if hold_ranks}
        tasks = [
            asyncio.create_task(self._follow(index, fault, together.get(fault.at_step)))
            for index, fault in enumerate(self._faults)
        ]
        try:
            if hold_ranks:
                await asyncio.sleep(0)  # each task draws its target and adds its hold
                self._tools.holds.publish(self._job.front_pid or os.getpid())
            return [end for ends in await asyncio.gather(*tasks) for end in ends]
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._job_view.close()
            self._log.close()

    async def _follow(
        self, index: int, fault: FaultConfig, together: asyncio.Barrier | None
    ) -> list[dict[str, Any]]:
        """Everything that one line of the schedule asks for.

        Node kills of one step meet at ``together``.  Otherwise the first one would stop the job
        before a slower node has reached that step.
        """
        chance = random.Random(f"{self._seed}:{index}")
        repeats = fault.count_max if fault.mtbf_s > 0 else 1
        ends = []
        for number in range(repeats):
            if fault.mtbf_s > 0:
                await asyncio.sleep(chance.expovariate(1.0 / fault.mtbf_s))
            spec = CATALOGUE[fault.kind]
            action_type = Degradation if spec.kind in DEGRADATIONS else FaultAction
            action = (NumericalFault if spec.kind in NUMERICAL_FAULTS else action_type)(
                f"{os.getpid()}-{index}-{number}",
                self._drawn(fault, chance),
                spec,
                self._began_s,
                self._tools,
            )
            local = self._drawn_local(action.fault, chance)
            if (hold := _hold_for(action)) is not None:
                self._tools.holds.add(hold)
            try:
                await self._wait(action)
                action.fault = await self._found(action.fault, local)
                if together is not None and _may_wait_for_others(fault):
                    await together.wait()
                if not action.by_rank:  # once the fault is injected, or waits for its target
                    asyncio.get_running_loop().call_soon(self._tools.holds.release, action.id)
                ends.append(await action.commit())
            finally:
                self._tools.holds.release(action.id)
        return ends

    def _drawn(self, fault: FaultConfig, chance: random.Random) -> FaultConfig:
        """The fault with a random rank, if it names no target.  The rank's node is found later."""
        target = CATALOGUE[fault.kind].target
        if target is Target.JOB or max(fault.rank, fault.node) >= 0:
            return fault
        first = chance.randrange(self._job.nodes) * self._job.local_world
        return replace(fault, rank=first + (self._draw(chance) if target is Target.RANK else 0))

    def _drawn_local(self, fault: FaultConfig, chance: random.Random) -> int:
        """A random local rank, for a rank's fault that names only the node; otherwise 0."""
        named = CATALOGUE[fault.kind].target is Target.RANK and fault.rank < 0
        return self._draw(chance) if named else 0

    def _draw(self, chance: random.Random) -> int:
        return chance.randrange(self._job.local_world)

    async def _found(self, fault: FaultConfig, local: int) -> FaultConfig:
        """The fault, now that it is due, with the target's number: ranks move between nodes."""
        target = CATALOGUE[fault.kind].target
        if target is Target.RANK and fault.rank < 0:
            while len(seen := self._there(fault)) <= local:
                await asyncio.sleep(_NEAR_S)
            return replace(fault, rank=sorted(each.rank for each in seen)[local], node=-1)
        if target is Target.NODE and fault.node < 0:
            while not (seen := self._there(fault)):
                await asyncio.sleep(_NEAR_S)
            return replace(fault, node=seen[0].file.node)
        return fault

    def _there(self, fault: FaultConfig) -> list[RankView]:
        self._look()
        return self._job_view.there(fault.node, fault.rank)

    async def _wait(self, action: FaultAction) -> None:
        """Wait until the fault is due, or until it can be armed if the rank times it."""
        fault = action.fault
        if isinstance(action, NumericalFault) and fault.at_step >= 0:
            return
        if fault.at_s >= 0:
            await asyncio.sleep(self._began_s + fault.at_s - time.monotonic())
        if action.timed_by_rank:
            if fault.at_step >= 0:
                await self._wait_for_step(replace(fault, phase="any"), early=True)
                while self._tools.holds.precedes(fault.rank, fault.at_step):  # a page holds one
                    await asyncio.sleep(_ORDER_S)
            return
        if fault.phase == "recovery":
            await self._wait_for_recovery(fault)
        elif fault.at_step >= 0 or fault.phase != "any":
            await self._wait_for_step(fault)
        await asyncio.sleep(fault.delay_s)

    async def _wait_for_recovery(self, fault: FaultConfig) -> None:
        """Wait until ranks start again, in a later generation than the first, after ``at_step``."""
        while True:
            self._look()
            if self._job_view.fault_reached >= fault.at_step:
                for seen in self._candidates(fault):
                    later = seen.file.epoch > self._job_view.first_epoch
                    if later and seen.phase in PHASES["recovery"]:
                        return
            await asyncio.sleep(_NEAR_S)

    async def _wait_for_step(self, fault: FaultConfig, *, early: bool = False) -> None:
        """Wait until the target (or any rank) is at step and phase; ``early``: in time to arm."""
        enough = -1  # step from which the phase is no longer waited for
        while True:
            self._look()
            wait_s = _FAR_S
            for seen in self._candidates(fault):
                ahead = fault.at_step - seen.fault_step
                if early:
                    ahead -= 2 + int(_ARM_S / seen.median_s if seen.median_s else 0)
                if ahead <= 0:
                    enough = enough if enough >= 0 else seen.step + _PHASE_MISSES
                    if seen.phase in PHASES[fault.phase] or seen.step >= enough:
                        return
                near_s = max(_NEAR_S, (ahead - 1) * seen.median_s / 2)
                wait_s = min(wait_s, near_s)
            await asyncio.sleep(wait_s)

    def _candidates(self, fault: FaultConfig) -> list[RankView]:
        """Ranks whose progress says that the fault is due."""
        node = fault.node
        found = list(self._job_view.ranks(node, fault.rank if node < 0 else -1))
        # A node without ranks, a spare, has no progress of its own.
        return found if found or node < 0 else list(self._job_view.ranks())

    def _look(self) -> None:
        self._check_running()
        self._job_view.look()

    def _check_running(self) -> None:
        if self._job.front_pid and not Path(f"/proc/{self._job.front_pid}").exists():
            raise RunDirectoryError(
                f"no job runs in {self._job.run_dir}: launch it before breaking it"
            )


def _may_wait_for_others(fault: FaultConfig) -> bool:
    is_node = CATALOGUE[fault.kind].kind is FaultKind.NODE
    return is_node and fault.at_step >= 0 and fault.phase == "any" and not fault.delay_s


def _hold_for(action: FaultAction) -> StepHold | None:
    """The fault's hold, if the injector can act while the target waits at the start of the step."""
    fault = action.fault
    phase = "any" if action.timed_by_rank else fault.phase
    if fault.at_step < 0 or fault.delay_s or Phase.STEP not in PHASES[phase]:
        return None
    if isinstance(action, NumericalFault) or (action.by_rank and fault.rank < 0):
        return None  # ranks read the first kind themselves; the second's rank is not known yet
    return StepHold(
        id=action.id,
        step=fault.at_step,
        phase=phase,
        rank=fault.rank,
        node=fault.node,
        by_rank=action.by_rank,
    )


def check_host(faults: Sequence[FaultConfig], launch: LaunchConfig) -> None:
    """Raise :class:`ConfigError` for a valid fault that can't be injected on this host."""
    kinds = {CATALOGUE[fault.kind].kind for fault in faults}
    if FaultKind.OOM in kinds:
        check_memory_trap()
    if FaultKind.SPIKE in kinds and not launch.local_nodes and launch.nnodes != 1:
        raise ConfigError(
            "fault spike: it hits all ranks, so they must belong to this launch;"
            " use --local-nodes, or leave the fault out"
        )
    for kind in sorted(kinds.intersection(LINK_FAULTS)):
        if not launch.local_nodes:
            raise ConfigError(
                f"fault {kind.name.lower()}: both ends of the link must belong to this launch;"
                " use --local-nodes, or leave the fault out"
            )
        check_link_control(kind.name.lower(), cut=kind is not FaultKind.SLOW_LINK)


def inject_now(
    run_dir: str | os.PathLike[str],
    fault: FaultConfig,
    note: Callable[[str], None] = lambda _: None,
) -> dict[str, Any]:
    """Commit one fault on the job that runs in ``run_dir``; returns what was written of its end.

    At once, or at ``at_step``, ``at_s`` or in ``phase`` where the fault says so.  Raises
    :class:`ConfigError` for a fault that this job can't have, :class:`RunDirectoryError` when no
    job runs there.  ``note`` is told beforehand of a fault that lasts.
    """
    job = read_job(Path(run_dir) / "job.json")
    spec = check_fault(
        fault,
        nodes=job.all_nodes,
        world_size=job.nodes * job.local_world,
        fleet=job.config.fleet,
        now=True,
    )
    injector = Injector(job, (fault,), random.SystemRandom().getrandbits(32))
    lasts_s = max(fault.down_s, fault.resume_s, fault.duration_s)
    if spec.kind is FaultKind.HUNG_LOADER:
        note("this fault lasts until duration_s is over or the rank is restarted")
    elif lasts_s > 0 or spec.kind in {*SUSTAINED, *NUMERICAL_FAULTS}.difference(ONCE):
        how_long = f"{lasts_s:g} s" if lasts_s > 0 else "until the job ends"
        note(f"this fault lasts {how_long}; Ctrl-C ends it sooner")
    return asyncio.run(injector.run())[-1]


def missed_faults(job: JobSpec, injector_pid: int) -> list[str]:
    """The faults with a set time that this injector, which has ended, did not come to."""
    begun = {
        event["id"]
        for event in read_events(Path(job.run_dir) / FAULTS_FILE)
        if event["kind"] == "fault_begin"
    }
    missed = []
    for index, fault in enumerate(job.config.faults.schedule):
        if fault.mtbf_s > 0 or f"{injector_pid}-{index}-0" in begun:
            continue
        when = f"step {fault.at_step}" if fault.at_step >= 0 else f"{fault.at_s:g} s"
        missed.append(f"{public_name(fault.kind)} at {when}")
    return missed


def with_replay(faults: FaultsConfig, groups: Sequence[int]) -> FaultsConfig:
    """``faults`` with the replayed faults appended to its schedule; raises ConfigError.

    A launch with replica ``groups`` replays only their faults; any other replays all.
    """
    if not faults.replay:
        return faults
    replayed = [
        fault if groups else replace(fault, group=-1)
        for fault in replay_schedule(faults.replay)
        if not groups or fault.group in (-1, *groups)
    ]
    if not replayed:
        raise ConfigError(
            f"faults.replay={faults.replay}: its faults hit no replica group that is in this"
            " launch: leave it out here"
        )
    return replace(faults, schedule=(*faults.schedule, *replayed), replay="")


def replay_schedule(path: str | os.PathLike[str]) -> tuple[FaultConfig, ...]:
    """The schedule that commits again what a ``faults.jsonl`` says was done, each at its step.

    ``path`` may also be the run directory of a job or of a fleet.  Raises :class:`ConfigError` when
    no fault is written there.
    """
    files = [Path(path)]
    if strict_path.is_dir(files[0]):
        files = [Path(path, FAULTS_FILE), *sorted(Path(path).glob(f"group-*/{FAULTS_FILE}"))]
    done = [fault for file in files for fault in read_faults(file)]
    if not done:
        raise ConfigError(
            f"faults.replay={path}: no fault is written there; name the old run's directory"
        )
    schedule = []
    for where, event in done:
        try:
            schedule.append(_again(event))
        except KeyError as error:
            raise ConfigError(f"{where}: the fault can't be read without the key {error}") from None
    return tuple(schedule)


def _again(event: dict[str, Any]) -> FaultConfig:
    fault = msgspec.convert(event["config"], FaultConfig)
    still = replace(fault, at_step=-1, at_s=-1.0, mtbf_s=-1.0, count_max=1, delay_s=0.0)
    spec = CATALOGUE[fault.kind]
    if event.get("outcome") == "cut short" and spec.kind in SUSTAINED:
        still = replace(still, duration_s=(event["ended_ns"] - event["struck_ns"]) / 1e9)
    offset = event.get("step_offset", 0)
    if fault.phase == "recovery":  # which boundary it began from, and which phase, are its own
        return replace(still, at_step=max(0, event["reached"] - offset), delay_s=fault.delay_s)
    if event["step"] < 0:
        return replace(still, at_s=event["elapsed_s"])
    as_asked = spec.kind in (*DEGRADATIONS, *NUMERICAL_FAULTS)
    phase = fault.phase if as_asked else _phase_name(event["phase"])
    return replace(still, at_step=max(0, event["step"] - offset), phase=phase)


def _phase_name(phase: str) -> str:
    names = {Phase.STEP: "forward_backward", Phase.OPTIMIZER: "optimizer"}
    names[Phase.BOUNDARY] = "boundary"
    return names.get(Phase[phase.upper()], "any") if phase else "any"


def main(arguments: Sequence[str] | None = None) -> int:
    """Follow the schedule of a job to its end; returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m ftrain.recovery.injection")
    parser.add_argument("--job", required=True, help="path of the job file")
    try:
        job = read_job(parser.parse_args(arguments).job)
        if job.front_pid:
            die_with_parent(job.front_pid)
            ignore_stop_signals()
        faults, world_size = job.config.faults, job.nodes * job.local_world
        check_schedule(faults, nodes=job.all_nodes, world_size=world_size, fleet=job.config.fleet)
        injector = Injector(job, faults.schedule, faults.seed)
        asyncio.run(injector.run(hold_ranks=uses_holds(job.config)))
    except FtrainError as error:
        sys.stderr.write(f"ftrain: {error}\n")
        return error.exit_code
    return 0
