"""Runs the search's plans as real launches until the budget ends, and keeps the result on disk."""

from __future__ import annotations

import math
import re
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ftrain.comms.errors import UsageError
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.exploration.trial import Limits, OutOfTime, TrialRun
from ftrain.launch.reporting.exploration import RESULT_FILE, Exploration, Replay, trial_line
from ftrain.launch.reporting.export.output import replacing
from ftrain.launch.supervisor.options import LaunchRequest
from ftrain.launch.supervisor.scratch import scratch_arguments
from ftrain.recovery.injection.fault_log import replay_text
from ftrain.recovery.protocol.exploration.findings import CONFIRMATION, REFUTED
from ftrain.recovery.protocol.exploration.graph import FINISHED, RECOVERED, Trial, background
from ftrain.recovery.protocol.exploration.probes import CHECKPOINTING, JobShape, schedule
from ftrain.recovery.protocol.exploration.search import STAGES, Plan, Search
from ftrain.recovery.protocol.exploration.trace import Trace

# In leases. Each is above the job's timeouts, the longest of which is a lease and a heartbeat.
_DELAY, _DURATION, _QUIET = 1.5, 1.6, 1.4
_STEPS = 10  # a fault lasts, and a job is quiet, for at least so many
_WATCH_QUIETS = 4
_START_SLACK_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """What the user asked for."""

    request: LaunchRequest
    config: FtrainConfig
    directory: Path  # absolute
    faults: Sequence[str]
    budget_s: float
    settle_s: float = 0.0  # 0: from the job's lease


class Explorer:
    """One search. ``show`` receives lines that stay, and ``progress`` the current state."""

    def __init__(
        self, settings: Settings, show: Callable[[str], None], progress: Callable[[str], None]
    ) -> None:
        self._settings = settings
        self._show = show
        self._progress = progress
        self._search = Search(
            settings.faults, settings.budget_s, spares=settings.config.launch.spares > 0
        )
        self._began_s = time.monotonic()
        self._profiles: list[Trace] = []
        self._problem = ""

    def run(self) -> None:
        """Search until the budget ends. Raises UsageError if the launch does."""
        stage = 0
        try:
            while not self._problem and (plan := self._search.next_plan(self._left_s())):
                if plan.stage != stage:
                    stage = plan.stage
                    self._show(f"phase {stage} of 3: {STAGES[stage]}")
                trial = self._trial(plan)
                self._search.record(trial)
                self.save(interrupted=True)  # which it is, if this process is killed
                self._show(f"  {trial_line(trial, self._search.trials)}")
        except OutOfTime:
            if not self._search.trials:
                self._problem = (
                    "the budget ended before the first profile run: raise --budget, and check that"
                    " the script trains with an ftrain.Session"
                )

    def _left_s(self) -> float:
        return self._began_s + self._settings.budget_s - time.monotonic()

    @property
    def _step_s(self) -> float:
        return max((trace.step_s for trace in self._profiles), default=0.0)

    @property
    def _shape(self) -> JobShape:
        """The job's shape in the first profile run only, so a probe's schedule never changes."""
        config, first = self._settings.config, self._profiles[0]
        lease_s = config.detection.node_lease_s
        first_second = sum(at_s < first.steps_s[0] + 1 for at_s in first.steps_s)
        step = max(5, first_second, 2 * config.snapshot.fixed_steps)
        return JobShape(
            nodes=config.launch.local_nodes or 1,
            ranks_per_node=config.launch.nproc_per_node,
            step=step,
            delay_s=_DELAY * lease_s,
            duration_s=round(max(_DURATION * lease_s, _STEPS * first.step_s), 1),
        )

    def _limits(self, plan: Plan) -> Limits:
        settings = self._settings
        quiet_s = settings.settle_s or _QUIET * settings.config.detection.node_lease_s
        quiet_s = max(quiet_s, _STEPS * self._step_s)
        start_s = math.inf
        launch_s = max((trace.steps_s[0] for trace in self._profiles), default=0.0)
        if self._profiles:
            shape = self._shape
            usual_s = launch_s + shape.step * self._step_s + shape.duration_s + quiet_s
            start_s = 3 * usual_s + _START_SLACK_S
        return Limits(
            start_s=start_s,
            quiet_s=quiet_s * (1.5 if plan.stage == CONFIRMATION else 1),
            watch_s=_WATCH_QUIETS * quiet_s + 2 * launch_s,
            stop_s=settings.config.launch.stop_grace_s + _START_SLACK_S,
            deadline_s=self._began_s + settings.budget_s,
        )

    def _arguments(self, name: str, run_dir: Path, replay: Path | None) -> list[str]:
        config = self._settings.config
        if name == CHECKPOINTING:
            every_s = self._shape.duration_s / 4
            often = replace(config.checkpoint, durable_every_s=every_s, durable_every_steps=0)
            config = replace(config, checkpoint=often)
        config = replace(config, faults=replace(config.faults, replay=str(replay or "")))
        return scratch_arguments(self._settings.request, config, run_dir)

    def _trial(self, plan: Plan) -> Trial:
        number, snapshot = len(self._search.trials) + 1, self._settings.config.snapshot
        folder = self._settings.directory / "trials" / str(number)
        folder.mkdir(parents=True)
        faults = schedule(plan.probes, self._shape) if plan.probes else ()
        replay = folder / "schedule.jsonl" if faults else None
        if replay is not None:
            replay.write_text(replay_text(faults, str(plan)))
        write_s = max((trace.write_s for trace in self._profiles), default=0.0)
        every = snapshot.fixed_steps if snapshot.fixed else None
        run = TrialRun(
            folder,
            Trace(self._step_s, write_s, every if snapshot.enabled else 0),
            self._limits(plan),
            len(faults),
            background(self._search.trials, plan.config),
            lambda state: self._progress(
                f"trial {number}: {plan}: {state} · {max(0, self._left_s()):.0f} s left"
            ),
        )
        outcome = run.run(self._arguments(plan.config, folder / "run", replay))
        if number == 1:
            self._check_first(run, outcome)
        if not faults and outcome == RECOVERED and not self._problem:
            self._profiles.append(run.trace)
        return Trial(
            number=number,
            stage=plan.stage,
            probes=plan.probes,
            config=plan.config,
            outcome=outcome,
            occurrences=tuple(sorted(run.trace.occurrences, key=lambda one: one.at_s)),
            injected_s=round(run.injected_s, 3),
            ended_s=round(run.ended_s, 3),
            length_s=round(run.length_s, 3),
        )

    def _check_first(self, run: TrialRun, outcome: str) -> None:
        if run.exit_code == UsageError.exit_code:
            raise UsageError(f"the launch was refused:\n  {run.last_lines()}")
        if outcome not in (RECOVERED, FINISHED):
            self._problem = f"the job {outcome} without any fault:\n  {run.last_lines()}"
        elif len(run.trace.steps_s) < _STEPS:
            self._problem = (
                f"the script made {len(run.trace.steps_s)} steps of an ftrain.Session: it must"
                " train for a minute or more"
            )
        elif outcome == FINISHED:
            self._problem = (
                "the script ended before a cascade could develop: give it steps for a minute or"
                " more; each trial is stopped as soon as its outcome is known"
            )

    def _replays(self) -> list[Replay]:
        directory = self._settings.directory
        for stale in directory.glob("finding-*.jsonl"):
            stale.unlink()
        replays = []
        for number, finding in enumerate(self._search.findings, 1):
            if finding.status != REFUTED:  # those come last
                path = directory / f"finding-{number}.jsonl"
                path.write_text(replay_text(schedule(finding.probes, self._shape), str(finding)))
                arguments = self._arguments(finding.config, directory / f"replay-{number}", path)
                replays.append(Replay(str(path), _command_text(arguments)))
        return replays

    def save(self, *, interrupted: bool) -> Exploration:
        """Write the result of the trials so far, and its replay files."""
        search, settings = self._search, self._settings
        profiles = (trial for trial in search.trials if not trial.probes)
        result = Exploration(
            script=shlex.join(settings.request.argv),
            budget_s=settings.budget_s,
            elapsed_s=round(settings.budget_s - self._left_s(), 1),
            interrupted=interrupted,
            problem=self._problem,
            untried=tuple(search.untried),
            background=tuple(sorted({o.site.fault for t in profiles for o in t.occurrences})),
            findings=tuple(search.findings),
            replays=tuple(self._replays()),
            edges=tuple(search.edges),
            trials=tuple(search.trials),
        )
        with replacing(settings.directory / RESULT_FILE, private=True) as file:  # has the command
            file.write(result.encode())
        return result


def _command_text(arguments: list[str]) -> str:
    """The launch for a shell, without Hydra's quotes around paths that need none."""
    end = arguments.index("--")
    overrides = (
        re.sub(r"^([\w.]+=)'(/[a-zA-Z0-9_/.+-]*)'$", r"\1\2", one) for one in arguments[:end]
    )
    return shlex.join(["ftrain", "launch", *overrides, *arguments[end:]])
