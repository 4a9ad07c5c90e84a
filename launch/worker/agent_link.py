"""A rank's connection to its agent, through which it parks and gets its next generation."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from select import select
from typing import Any, NoReturn

from ftrain.comms import wire
from ftrain.comms.environment import RankEnvironment, rank_environment, set_variable
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.handoff import SPARE_POLL_S
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import Adoption, ChoiceReport
from ftrain.comms.transport.local import LocalSocket, close_all, connect_local
from ftrain.launch.worker.messages import TELEMETRY_FD
from ftrain.recovery.protocol.audit import Verdict
from ftrain.recovery.protocol.membership.replay import Action
from ftrain.recovery.protocol.resize_effect import ResizeEffect
from ftrain.recovery.protocol.spikes import Spike

_CONNECT_S = 30.0


@dataclass(frozen=True, slots=True)
class RankWaits:
    """The rank has written its error file, and waits at a step boundary instead of exiting."""


@dataclass(frozen=True, slots=True)
class RankSpike:
    """A spike has begun, and the rank trains on."""

    spike: Spike
    update_steps: int


@dataclass(frozen=True, slots=True)
class RankLearning:
    """Learning has stopped or resumed at ``step``, and the rank trains on."""

    action: Action
    step: int
    text: str


@dataclass(frozen=True, slots=True)
class RankCannotRestart:
    """A restore of the rank's state would be refused, and it trains on."""

    text: str


@dataclass(frozen=True, slots=True)
class RankAudit:
    """An audit has ended, and the rank trains on."""

    verdict: Verdict


@dataclass(frozen=True, slots=True)
class RankDataset:
    """The rank has told the user that its data is not the saved run's."""

    text: str


@dataclass(frozen=True, slots=True)
class RankChoice:
    """The rank has told the user which run it has got."""

    text: str
    choice: ChoiceReport


@dataclass(frozen=True, slots=True)
class RankAdopted:
    """The rank has taken a fleet's state that lacks its own work."""

    text: str
    adoption: Adoption


@dataclass(frozen=True, slots=True)
class RankResized:
    """The rank has seen the first updates after a resize, and trains on."""

    text: str
    effect: ResizeEffect | None  # None: the text warns of what the ranks draw


@dataclass(frozen=True, slots=True)
class RankCannotPark:
    """The rank has to be restarted, and waits to be killed."""

    why: str


@dataclass(frozen=True, slots=True)
class RankParked:
    """The rank has closed its generation.  Answer: :class:`NextGeneration`, or SIGKILL."""

    earliest_step: int  # that it can restore exactly


@dataclass(frozen=True, slots=True)
class RankWarm:
    """A spare's process has warmed up.  Answer: :class:`NextGeneration`, or SIGKILL."""

    cold_s: float  # from the script's start to the end of a few updates, in the first run
    warm_s: float  # in the second
    fetch_s: float  # for a rank's state to come from another node
    traces: int  # of Dynamo, in the first run
    repeated_traces: int  # in the second


@dataclass(frozen=True, slots=True)
class WarmUpOutdated:
    """The running ranks use other traces by now.  The process waits on."""


@dataclass(frozen=True, slots=True)
class WarmRankFailed:
    """A rank that has run the script before may be wrong.  The sender waits to be killed."""

    why: str


@dataclass(frozen=True, slots=True)
class NextGeneration:
    """Starts a parked or warm rank.  Comes with the descriptors of its new stdout and stderr."""

    environment: dict[str, str]  # the variables that have changed
    error_file: str


wire.register(RankWaits, RankAudit, RankSpike, RankCannotPark, RankParked, NextGeneration)
wire.register(RankDataset, RankLearning, RankWarm, WarmUpOutdated, WarmRankFailed)
wire.register(RankCannotRestart, RankResized, RankChoice, RankAdopted)


class AgentLink:
    """The runtime's ``Launcher``; connects to the agent's socket at ``address`` on first use.

    ``error_file`` is the current generation's, and ``describe`` writes an error to such a file.
    """

    def __init__(
        self, address: str, error_file: str, describe: Callable[[BaseException, str], None]
    ) -> None:
        self.error_file = error_file
        self._address = address
        self._describe = describe
        self._socket: LocalSocket | None = None
        self._sending = threading.Lock()
        self._was_warm = False

    @property
    def on_trial(self) -> bool:
        """Whether this process has warmed up, and has not completed a step as a rank yet."""
        if self._was_warm:
            with closing(TelemetryPage(TELEMETRY_FD)) as page:
                self._was_warm = not page[Word.FIRST_STEP_NS]
        return self._was_warm

    def report(self, error: BaseException) -> bool:
        """Report a failure without exiting; returns whether the agent was told."""
        self._describe(error, self.error_file)
        return os.path.exists(self.error_file) and self._send(RankWaits())

    def report_spike(self, spike: Spike, update_steps: int) -> None:
        """Report a spike to the coordinator, through the agent."""
        self._send(RankSpike(spike, update_steps))

    def report_learning(self, action: Action, step: int, text: str) -> None:
        """Tell the coordinator, through the agent, that learning has stopped or resumed."""
        self._send(RankLearning(action, step, text))

    def report_cannot_restart(self, text: str) -> None:
        """Tell the coordinator, through the agent, that a restore would be refused."""
        self._send(RankCannotRestart(text))

    def report_audit(self, verdict: Verdict) -> None:
        """Report an audit's verdict to the coordinator, through the agent."""
        self._send(RankAudit(verdict))

    def report_dataset(self, text: str) -> None:
        """Log, through the agent, that the data is not the saved run's."""
        self._send(RankDataset(text))

    def report_choice(self, text: str, choice: ChoiceReport) -> None:
        """Log, through the agent, which run the rank has got."""
        self._send(RankChoice(text, choice))

    def report_adoption(self, text: str, adoption: Adoption) -> None:
        """Tell the coordinator, through the agent, that the fleet lacks this group's work."""
        self._send(RankAdopted(text, adoption))

    def report_resize(self, text: str, effect: ResizeEffect | None) -> None:
        """Tell the coordinator, through the agent, what a resize has done to the updates."""
        self._send(RankResized(text, effect))

    def park(self, earliest_step: int) -> RankEnvironment:
        """Wait for the next generation, and take over its variables and log files."""
        self._was_warm = self.on_trial  # the agent clears the page
        return self._take_over(*self._ask(RankParked(earliest_step)))

    def become_rank(self, warm: RankWarm, is_outdated: Callable[[], bool]) -> None:
        """After a warm-up: wait until this process is needed, as for a next generation."""
        _flush_output()
        sent = self._send(warm)
        while (
            sent and self._socket and not select([self._socket.fileno()], [], [], SPARE_POLL_S)[0]
        ):
            sent = not is_outdated() or self._send(WarmUpOutdated())
        self._take_over(*self._answer(sent))
        self._was_warm = True

    def _take_over(self, message: object, fds: list[int]) -> RankEnvironment:
        assert isinstance(message, NextGeneration)
        for number, fd in enumerate(fds, start=1):
            os.dup2(fd, number)
        close_all(fds)
        for name, value in message.environment.items():
            set_variable(name, value)
        self.error_file = message.error_file
        page = TelemetryPage(TELEMETRY_FD)
        page[Word.PID], page[Word.SCRIPT_NS] = os.getpid(), time.monotonic_ns()
        page.close()
        return rank_environment()

    def refuse(self, why: str) -> None:
        """Have all ranks restarted; any thread may call it."""
        self._send(RankCannotPark(why))

    def restart(self, why: str) -> NoReturn:
        """Have all ranks restarted, and run no more of the script."""
        if self.on_trial:
            self.distrust_warm_ranks(f"warm rank {rank_environment().rank} reports that {why}")
        self._ask(RankCannotPark(why))
        os._exit(1)

    def distrust_warm_ranks(self, why: str) -> NoReturn:
        """Have all ranks restarted like :meth:`restart`, and have no spare warm up again."""
        self._ask(WarmRankFailed(why))
        os._exit(1)

    def fail(self, error: BaseException) -> NoReturn:
        """Exit with ``error``, and run no more of the script."""
        self._describe(error, self.error_file)
        _flush_output()
        os._exit(1)

    def _send(self, message: object) -> bool:
        try:
            with self._sending:
                self._socket = self._socket or connect_local(self._address, _CONNECT_S)
                self._socket.send(message)
        except FtrainError, OSError:
            return False
        return True

    def _ask(self, message: object) -> tuple[Any, list[int]]:
        _flush_output()
        return self._answer(self._send(message))

    def _answer(self, sent: bool) -> tuple[Any, list[int]]:
        answer = None
        if sent and self._socket is not None:
            self._socket.settimeout(None)  # the agent answers, or kills this process
            with suppress(FtrainError, OSError):
                answer = self._socket.receive()
        if answer is None:
            self.fail(RuntimeError("the rank has lost its connection to the agent"))
        return answer


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError, AttributeError):  # the script may have closed it
            stream.flush()
