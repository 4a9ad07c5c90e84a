"""Keeps the run's failure history, and tells the nodes which time between failures to assume."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.messages import NO_MTBF, Mtbf
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.reporting.summary import LaunchSummary
from ftrain.recovery.protocol.failure_history import FailureHistory
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.transitions import Phase

HISTORY_FILE = "failure_history.json"
_LOOK_S = 0.5
_STORE_S = 60.0
_CHANGE_MIN = 1.1  # for which the nodes get a message


class JobFailureRate:
    """Observes the membership machine and the launch's findings.

    ``files`` writes the history to ``directory``.  A missing or damaged one starts anew, which only
    makes the intervals shorter.  ``broadcast`` sends to every connected agent.
    """

    def __init__(
        self,
        config: FtrainConfig,
        machine: Membership,
        launch: LaunchSummary,
        directory: Path,
        files: FileQueue,
        broadcast: Callable[[Mtbf], None],
    ) -> None:
        self.assumed = NO_MTBF  # what the nodes were told last
        self._config, self._machine, self._launch = config, machine, launch
        self._path, self._files, self._broadcast = directory / HISTORY_FILE, files, broadcast
        self.history = FailureHistory()
        with suppress(OSError, *BAD_INPUT):
            self.history = msgspec.json.decode(self._path.read_bytes(), type=FailureHistory)
        self._stored, self._stored_s = self.history, 0.0
        self._training_nodes, self._looked_s = 0, 0.0  # at the previous look
        self._signs = _signs_of_trouble(launch)

    async def run(self) -> None:
        """Update the failure history periodically, until cancelled."""
        while True:
            await asyncio.sleep(_LOOK_S)
            self.look(time.monotonic())

    def look(self, now_s: float) -> None:
        """Bring the history up to date; also to be called at each change of the job's phase."""
        nodes = len(self._machine.members)
        trained = self.history.after_training(now_s - self._looked_s, self._training_nodes)
        self.history = self._updated(trained)
        training = self._machine.phase is Phase.RUNNING and self._machine.hard.incident is None
        self._training_nodes, self._looked_s = nodes * training, now_s
        if nodes and self._config.snapshot.follows_failures:
            self._tell(self.history.mtbf(nodes, self._config.checkpoint.mtbf_s))
        urgent = self.history != trained or not training
        if self.history != self._stored and (urgent or now_s >= self._stored_s + _STORE_S):
            self._stored, self._stored_s = self.history, now_s
            self._files.submit(partial(_store, self._path, self.history))

    def _updated(self, history: FailureHistory) -> FailureHistory:
        """An incident without a failed rank or a lost node is a drain, a swap or a resize."""
        before, self._signs = self._signs, _signs_of_trouble(self._launch)
        if self._signs > before:
            history = history.after_trouble()
        hard = self._machine.hard
        if hard.incident is None or hard.stop_cause or not self._launch.account.running_s:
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


def _signs_of_trouble(launch: LaunchSummary) -> int:
    """Grows with each verdict, hardware finding, failed audit and lapse.

    One that keeps coming back, as throttling does, counts only the 1st, 2nd, 4th, 8th, … time.
    """
    found = launch.account.diagnosis
    events = (finding.event for finding in found.findings)
    verdicts = Counter((event.syndrome, event.ranks, event.links) for event in events)
    counts = *verdicts.values(), *found.hardware_counts.values(), *launch.lapse_counts.values()
    return sum(count.bit_length() for count in (*counts, len(found.audit_findings)))


def _store(path: Path, history: FailureHistory) -> None:
    with suppress(OSError):  # the next attempt has all of it again
        write_atomically(path, msgspec.json.encode(history))
