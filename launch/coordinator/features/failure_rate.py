"""Keeps the run's failure history, and tells the nodes which time between failures to assume."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Self

from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.messages import NO_MTBF, Mtbf
from ftrain.comms.timers import sleep_aligned
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.observations import Observed
from ftrain.launch.coordinator.state import FAILURE_HISTORY
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.reporting.summary import LaunchSummary
from ftrain.recovery.protocol.failure_history import FailureHistory, published_mtbf_s
from ftrain.recovery.protocol.lapses import FINAL
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.transitions import Phase

_LOOK_S = 1.0
_STORE_S = 60.0
# The nodes get a message when the estimate has changed by this factor.
_CHANGE_MIN = 1.1


class JobFailureRate(JobFeature):
    """Observes the membership machine and the launch's findings.

    ``files`` writes the history to ``directory``.  A missing or damaged one starts anew, which only
    makes the intervals shorter.  ``broadcast`` sends to every connected agent.  ``observed`` knows
    what the log may have dropped of ``launch``.  ``local_world`` is the number of ranks of a node.
    """

    def __init__(
        self,
        config: FtrainConfig,
        machine: Membership,
        launch: LaunchSummary,
        directory: Path,
        files: FileQueue,
        broadcast: Callable[[Mtbf], None],
        observed: Observed,
        local_world: int = 1,
    ) -> None:
        # The newest estimate, and the one that the nodes were told last.
        self.estimate = NO_MTBF
        self.assumed = NO_MTBF
        self._local_world = local_world
        self._config = config
        self._machine = machine
        self._launch = launch
        self._broadcast = broadcast

        # The history is stored after an important change, and otherwise every `_STORE_S`.
        self._store = StateStore(directory, files)
        self.history = self._store.read(FAILURE_HISTORY) or FailureHistory()
        self._stored = self.history
        self._stored_s = 0.0

        # The number of nodes that trained at the previous look, and its time.
        self._training_nodes = 0
        self._looked_s = 0.0
        self._ended = False
        self._observed = observed
        self._dropped_troubles = Counter(self._observed.current.troubles) - _troubles(launch)
        self._troubles = self._dropped_troubles + _troubles(launch)

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Keep the history with the coordinator's state."""
        return cls(
            job.spec.config,
            job.machine,
            job.log.summary,
            job.state.store.directory,
            job.log.files,
            job.agents.broadcast,
            job.state.observed,
            job.spec.local_world,
        )

    @property
    def follows_unsaved_launch(self) -> bool:
        """Whether the launch that trained before this one lost updates at its end."""
        launch = self._machine.hard.launch
        return self.history.after_first_step(launch).cautious_launch == launch

    def on_agent(self, node: int) -> None:
        """Tell the node what the others were told."""
        if self.assumed.any_s:
            self._job.agents.send(node, self.assumed)

    def on_phase(self) -> None:
        """Training may have begun or ended."""
        self.look(time.monotonic())

    def on_end(self, end: EndJob) -> None:
        """An end that loses updates is a sign of trouble, and the next launch must know of it."""
        self._ended = True
        self.look(time.monotonic())

    async def run(self) -> None:
        """Update the failure history periodically, until cancelled."""
        while True:
            await sleep_aligned(_LOOK_S)
            self.look(time.monotonic())

    def look(self, now_s: float) -> None:
        """Bring the history up to date; also to be called at each change of the job's phase."""
        nodes = len(self._machine.members)
        trained = self.history.after_training(now_s - self._looked_s, self._training_nodes)
        self.history = self._with_launch(self._updated(trained))
        training = self._machine.phase is Phase.RUNNING and self._machine.hard.incident is None
        self._training_nodes = nodes if training else 0
        self._looked_s = now_s
        if nodes:
            self.estimate = self._estimate(nodes)
        if nodes and self._config.snapshot.follows_failures:
            self._tell(self.estimate)
        urgent = self.history != trained or not training
        if self.history != self._stored and (urgent or now_s >= self._stored_s + _STORE_S):
            self._stored = self.history
            self._stored_s = now_s
            self._store.write_later(FAILURE_HISTORY, self.history)

    def _estimate(self, nodes: int) -> Mtbf:
        # Each rank counts as one GPU.  The published rates leave out preemptions, but those don't
        # matter to the snapshots of a single node, which vanish with it.
        gpus = nodes * self._local_world
        outlives_preemptions = self._config.spot.preemptible and nodes > 1
        published_s = 0.0 if outlives_preemptions else published_mtbf_s(gpus)
        return self.history.mtbf(nodes, self._config.checkpoint.mtbf_s, published_s)

    def _with_launch(self, history: FailureHistory) -> FailureHistory:
        """The history with whether this launch would lose updates if it were killed now."""
        launch = self._machine.hard.launch
        observed = self._observed.current
        if observed.first_step is not None:
            history = history.after_first_step(launch)
        if self._ended and FINAL not in observed.lapses:
            history = history.after_saved_end(launch)
        return history

    def _updated(self, history: FailureHistory) -> FailureHistory:
        """An incident without a failed rank or a lost node is a drain, a swap or a resize."""
        before = self._troubles
        self._troubles = self._dropped_troubles + _troubles(self._launch)
        if self._troubles != self._observed.current.troubles:
            self._observed.count_troubles(self._troubles)
        if _signs(self._troubles) > _signs(before):
            history = history.after_trouble()
        hard = self._machine.hard
        if hard.incident is None or hard.stop_cause or self._observed.current.first_step is None:
            return history
        node_lost = any(why.startswith("was lost") for _, why in hard.incident.nodes)
        if node_lost or hard.incident.failures:
            return history.after_failure(node_lost=node_lost)
        return history

    def _tell(self, mtbf: Mtbf) -> None:
        pairs = (mtbf.any_s, self.assumed.any_s), (mtbf.node_s, self.assumed.node_s)
        if any(max(pair) >= _CHANGE_MIN * min(pair) for pair in pairs):
            self.assumed = mtbf
            self._broadcast(mtbf)


def _troubles(launch: LaunchSummary) -> Counter[str]:
    """Count each verdict, hardware finding and lapse under a name, and the failed audits."""
    found = launch.account.diagnosis
    verdicts = (finding.event for finding in found.findings if finding.is_trouble)
    counts = Counter(f"verdict {one.syndrome} {one.ranks} {one.links}" for one in verdicts)
    for (node, finding), count in found.hardware_counts.items():
        counts[f"hardware {node} {finding!r}"] = count
    for tier, count in launch.lapse_counts.items():
        counts[f"lapse {tier}"] = count
    counts["audit"] = len(found.audit_findings)
    return counts


def _signs(troubles: Counter[str]) -> int:
    """A number that grows with each new trouble.

    One that keeps coming back, as throttling does, counts only the 1st, 2nd, 4th, 8th, … time.
    """
    return sum(count.bit_length() for count in troubles.values())
