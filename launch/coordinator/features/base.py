"""What a feature of the coordinator may use of the job, and the hooks that it may override."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any, Protocol, Self, TypeVar, cast

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.files.background import FileQueue
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Formation, NodePlace, NodeReport, Notice, RestorePlan
from ftrain.launch.common.checkpoints.save_messages import SaveAnswer, SaveRequest
from ftrain.launch.common.run_files.events import Event
from ftrain.launch.coordinator.agent_channels import AgentChannels
from ftrain.launch.coordinator.job_election import JobTerm
from ftrain.launch.coordinator.job_log import JobLog
from ftrain.launch.coordinator.job_state import JobState
from ftrain.launch.coordinator.ownership import JobOwnership
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.records import MembershipHard

EffectHandlers = Mapping[type, Callable[[Any], object]]
MessageHandlers = Mapping[type, Callable[[int, Any], object]]

_Feature = TypeVar("_Feature", bound="JobFeature")


class JobContext(Protocol):
    """The job as its features see it.  Only the event loop's thread may call the methods."""

    @property
    def spec(self) -> JobSpec:
        """The job's description and settings."""

    @property
    def launch(self) -> str:
        """The launch's identifier, which all its coordinators share."""

    @property
    def term(self) -> JobTerm | None:
        """This coordinator's term as leader; None in a job without an election."""

    @property
    def machine(self) -> Membership:
        """The membership machine.  A feature reads it, and changes it through :meth:`input`."""

    @property
    def agents(self) -> AgentChannels:
        """The connected agents.  Orders go through :meth:`send` instead."""

    @property
    def log(self) -> JobLog:
        """The event log and the users' terminals."""

    @property
    def state(self) -> JobState:
        """What is stored for the next coordinator."""

    @property
    def state_writes(self) -> FileQueue:
        """The queue that stores the machine's state; later work waits for earlier work."""

    @property
    def directories(self) -> JobOwnership:
        """The run directory and the checkpoint directory."""

    @property
    def features(self) -> Features:
        """All features of the job."""

    def input(self, call: Callable[..., object], *arguments: object) -> None:
        """Call a method of the machine, and carry out what the machine then asks for."""

    def send(self, node: int, message: object) -> None:
        """Send to a node's agent, if it is connected and this coordinator may give orders."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task.  An exception in it ends the process, which the supervisor starts again."""

    def schedule_batch(self) -> None:
        """Have a batch processed soon, even if no node reports."""


class JobFeature:
    """Lives as long as the coordinator process, and overrides the hooks that it needs.

    The features get each hook in the order of their list in ``standard.py``.  Hooks run in the
    event loop and must not block, unless their docstring names another thread.
    """

    def __init__(self, job: JobContext) -> None:
        self._job = job

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Build the feature.  A class whose constructor takes other arguments overrides this.

        Such a class can be tested without a job, and has ``_job`` by the time of its first hook.
        """
        return cls(job)

    def effects(self) -> EffectHandlers:
        """The machine's effects that this feature performs, with a handler for each type."""
        return {}

    def messages(self) -> MessageHandlers:
        """The hosts' messages that this feature takes.  A handler gets the node rank first."""
        return {}

    # ------------------------------------------------------------------ the process

    def before_serving(self) -> None:
        """All features exist, and no connection has been accepted yet."""

    def on_start(self) -> None:
        """The coordinator has logged its start, and no task has run yet."""

    async def run(self) -> None:
        """The feature's own task, which is cancelled when the process ends."""

    # ------------------------------------------------------------------ the connections

    def on_agent(self, node: int) -> None:
        """A node's agent has connected to this process, for the first time or again."""

    def notices(self) -> Sequence[Notice]:
        """What a supervisor that has just connected has to be shown."""
        return ()

    def stop_requested(self) -> None:
        """A supervisor or the command line asks for a stop, which the next batch will begin."""

    def user_stopped(self) -> None:
        """The user has run ``ftrain stop``.  The job may be ending for another cause already."""

    def save_requested(self, request: SaveRequest, reply: Callable[[SaveAnswer], None]) -> None:
        """A supervisor or the command line asks for a checkpoint and its upload."""

    def on_report(self, report: NodeReport) -> None:
        """A node has reported.  The machine gets the report with the next batch."""

    def amend(self, report: NodeReport) -> NodeReport:
        """The report as the machine is to get it."""
        return report

    def is_repeated(self, notice: Notice, event: Event) -> bool:
        """Whether a node's notice says nothing new.  Then it is not logged, and goes no further."""
        return False

    def on_notice(self, event: Event, node: int) -> None:
        """A node's notice has been logged as ``event``."""

    # ------------------------------------------------------------------ the machine

    def before_tick(self) -> None:
        """The machine's clock is about to advance."""

    def before_input(self) -> None:
        """The machine is about to get an input, which may be a tick."""

    def after_input(self) -> None:
        """The machine has taken an input."""

    def on_phase(self) -> None:
        """An input has changed the machine's phase."""

    def after_batch(self) -> None:
        """The machine has taken all that the nodes have sent since the previous batch."""

    def before_store(self, hard: MembershipHard) -> None:
        """In the thread of ``state_writes``: the machine's state is about to be stored."""

    def after_store(self, problem: str) -> None:
        """The state is stored, or ``problem`` says why the disk has not taken it."""

    # ------------------------------------------------------------------ a new generation

    async def before_planning(self) -> None:
        """The checkpoints are about to be listed for a generation's restore plan."""

    def on_direct_uploads(self, store: DurableStore) -> None:
        """From now on the job's checkpoints are in the bucket ``store``, and not on disk."""

    def obstacle(self, places: Sequence[NodePlace], plan: RestorePlan) -> str:
        """Why the job has to end rather than start on ``places`` from ``plan``, or ""."""
        return ""

    def amend_plan(self, plan: RestorePlan) -> RestorePlan:
        """The plan with what this feature has to tell the ranks."""
        return plan

    def on_plan(self, generation: int, plan: RestorePlan) -> None:
        """The generation's plan is final."""

    async def amend_formation(self, formation: Formation) -> Formation:
        """The formation with this feature's additions.  An ``FtrainError`` prevents the start."""
        return formation

    def on_formation(self, formation: Formation) -> None:
        """The formation has been logged, and the machine is about to start it."""

    # ------------------------------------------------------------------ results

    def on_published(self, key: VersionKey) -> None:
        """In the thread that published or found a checkpoint, before older ones are deleted."""

    def before_incident_record(self) -> None:
        """An incident is over, and its record is about to be made."""

    def before_end(self) -> None:
        """The job has ended, and the last work on its checkpoints follows."""

    async def amend_end(self, end: EndJob) -> EndJob:
        """The exit code and the reason as the hosts are to get them.  No checkpoint follows."""
        return end

    def on_end(self, end: EndJob) -> None:
        """The work on the checkpoints is done, and only the last line and the summary follow."""


class Features:
    """The features of one job.  Iteration gives them in order; ``features[Class]`` gives one.

    A feature is built when it is first asked for, so it may ask for others while it is built.
    The ``idle`` ones can be asked for too, but get no hook, effect or message.
    """

    def __init__(
        self,
        job: JobContext,
        classes: Sequence[type[JobFeature]],
        idle: Sequence[type[JobFeature]] = (),
    ) -> None:
        self._job = job
        self._classes = classes
        self._idle = idle
        self._by_class: dict[type[JobFeature], JobFeature] = {}
        self._in_order: tuple[JobFeature, ...] = ()
        self._by_hook: dict[Callable[..., object], tuple[JobFeature, ...]] = {}
        self.effects: dict[type, Callable[[Any], object]] = {}
        self.messages: dict[type, Callable[[int, Any], object]] = {}

    def build(self) -> None:
        """Build all features, and collect their handlers in ``effects`` and ``messages``."""
        self._in_order = tuple(self[kind] for kind in self._classes)
        self._by_hook.clear()
        for feature in self._in_order:
            _add_handlers(self.effects, feature.effects())
            _add_handlers(self.messages, feature.messages())

    def having(self, hook: Callable[..., object]) -> tuple[JobFeature, ...]:
        """The features that override ``hook``, in order.  Frequent hooks skip the many others."""
        if hook not in self._by_hook:
            found = (one for one in self if getattr(type(one), hook.__name__) is not hook)
            self._by_hook[hook] = tuple(found)
        return self._by_hook[hook]

    def __iter__(self) -> Iterator[JobFeature]:
        return iter(self._in_order)

    def __getitem__(self, kind: type[_Feature]) -> _Feature:
        if kind not in self._by_class:
            is_listed = kind in self._classes or kind in self._idle
            assert is_listed, f"{kind.__name__} is not in the list of features"
            feature = kind.for_job(self._job)
            feature._job = self._job
            self._by_class[kind] = feature
        return cast("_Feature", self._by_class[kind])


def _add_handlers(known: dict[type, Any], new: Mapping[type, Any]) -> None:
    taken = known.keys() & new.keys()
    assert not taken, f"two features handle {taken}"
    known.update(new)
