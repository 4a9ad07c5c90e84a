"""The coordinator's side of diagnosis: records the rules' inputs and acts on their verdicts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Self, get_args

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.diagnosis_messages import (
    PROBE_BYTES,
    ProbeResult,
    RestartOrder,
    StackReply,
    StackRequest,
    TelemetryReport,
    TimingOrder,
)
from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.run_files.events import (
    Event,
    ProbeEvent,
    SlowdownEvent,
    WouldHaveEvent,
)
from ftrain.launch.common.run_files.telemetry_log import TelemetryLog, verdict_event
from ftrain.launch.coordinator.features.base import JobContext, JobFeature, MessageHandlers
from ftrain.launch.coordinator.features.hardware import JobHardware
from ftrain.launch.coordinator.features.repair import ReplicaRepair
from ftrain.launch.reporting.diagnosis import hardware_text, script_lines
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Location, Syndrome, TimeLost
from ftrain.recovery.protocol.diagnosis.idle_ranks import LongWait
from ftrain.recovery.protocol.diagnosis.left_out import would_have
from ftrain.recovery.protocol.diagnosis.rules import (
    DiagnosisRules,
    Measured,
    Send,
    StallEnded,
    TimeSteps,
)
from ftrain.recovery.protocol.would_have import Action, WouldHave

AgentMessage = TelemetryReport | ProbeResult | StackReply

# The timeout for the healthy rank's stack, and again for the suspects' stacks.
_STACK_S = 0.2
_UNEQUAL_REPLICAS = (
    ". Their optimizer state is compared too. A restart is not exact unless every rank saves its "
    "own: if they differ on purpose, set state_is_replicated = False on the DDP model"
)
_UNEQUAL_CALLS = ". Look for a branch that only some ranks take, or for data of unequal length"
_SLOW_ADVICE = {
    Syndrome.NONCOMMUNICATION_SLOW: (
        ". If it lasts, check that node's storage, GPU clocks and other processes"
    ),
    Syndrome.COMMUNICATION_SLOW: ". If it lasts, check the network of the nodes involved",
    Syndrome.UNEVEN_LOAD: ". Another node would not help: balance the routing, or move experts",
}
_NO_SNAPSHOT = "the script has no Session, so the job would go back to its own checkpoint"


class JobDiagnosis(JobFeature):
    """Runs the rules on the agents' telemetry.

    Args:
        send: sends a message to a node's agent.
        log: writes an event.
        show: shows a notice to the user.
        tell: shows a notice, and writes it as an event.
        swap: asks for a node's replacement by a spare; returns why not, or "".
        repair: is told whether the replicas are equal; None: corruption is only reported.
        hardware: the current findings about some nodes' GPUs and ports.
        manager_of: the address of a node's snapshot manager, or "".
    """

    def __init__(
        self,
        job: JobSpec,
        *,
        send: Callable[[int, object], None],
        log: Callable[[Event], None],
        show: Callable[[Notice], None],
        tell: Callable[[Notice], None] = lambda notice: None,
        swap: Callable[[int, int, str], str],
        repair: ReplicaRepair | None = None,
        hardware: Callable[[Collection[int]], tuple[str, ...]] = lambda nodes: (),
        manager_of: Callable[[int], str] = lambda node: "",
    ) -> None:
        self._config = job.config.detection
        self._send = send
        self._log = log
        self._show = show
        self._swap = swap
        self._tell = tell
        self._repair = repair
        self._hardware = hardware
        self._manager_of = manager_of
        self._watching = job.config.launch.watch
        self._would_repair = job.config.numerics.enabled
        self._rules = DiagnosisRules(
            self._config, watching=self._watching, shared_gpu=job.config.launch.share_gpu
        )
        self._record = TelemetryLog(Path(job.run_dir), job.config)
        self._stacks: dict[tuple[int, int], asyncio.Future[str]] = {}
        # The generation and the node of each refused swap that the user was told of.
        self._refused_swaps: set[tuple[int, int]] = set()
        # The newest generation that a verdict has ended.
        self.hung_epoch = 0
        # The newest order to restart, by node.
        self._restarts: dict[int, RestartOrder] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Act on verdicts through the machine, the repair of replicas and the log."""
        diagnosis: Self = cls(
            replace(job.spec, run_dir=str(job.directories.run_dir)),
            send=job.send,
            log=job.log.write,
            show=job.log.show,
            tell=job.log.announce,
            swap=lambda *request: diagnosis._request_swap(*request),
            repair=None if job.spec.config.launch.watch else job.features[ReplicaRepair],
            hardware=job.features[JobHardware].of_nodes,
            manager_of=partial(_manager_address, job),
        )
        return diagnosis

    def messages(self) -> MessageHandlers:
        """The agents send telemetry, and answer probes and requests for stacks."""
        return dict.fromkeys(get_args(AgentMessage), lambda node, message: self.receive(message))

    def before_end(self) -> None:
        """Log the open losses before the summary is made."""
        self.close()

    def receive(self, message: AgentMessage) -> None:
        """Take a message of an agent."""
        if isinstance(message, StackReply):
            waiting = self._stacks.get((message.epoch, message.rank))
            if waiting is not None and not waiting.done():
                waiting.set_result(message.stack)
            return
        order = self._restarts.get(message.node)
        # The order may have been lost, so it is sent again.
        if order is not None and order.epoch == message.epoch:
            self._send(message.node, order)
        now_s = time.monotonic()
        self._record.write(now_s, message)
        outputs = self._rules.receive(now_s, message)
        if self._repair is not None and self._rules.agreement is not None:
            self._repair.equal(self._rules.epoch, *self._rules.agreement)
        for output in outputs:
            if isinstance(output, Send):
                self._send(output.node, output.message)
            elif isinstance(output, TimeSteps):
                for node in output.nodes:
                    self._send(node, TimingOrder(self._rules.epoch))
            elif isinstance(output, StallEnded):
                self._tell(Notice("info", output.text, {}))
            elif isinstance(output, WouldHave):
                self._leave_out(output)
            elif isinstance(output, Measured):
                delays = tuple((*link, round(delay, 6)) for link, delay in output.delays.items())
                self._log(ProbeEvent(nbytes=PROBE_BYTES, delays=delays))
            elif isinstance(output, TimeLost):
                self._time_lost(output)
            elif isinstance(output, LongWait):
                self._start(self._mention(self._rules.epoch, output))
            elif self._is_repaired(output):
                self._announce(self._rules.epoch, output, "restart", {})
            else:
                if output.failures and not self._watching:
                    self.hung_epoch = self._rules.epoch
                self._start(self._act(self._rules.epoch, output))

    def close(self) -> None:
        """The job has ended: log the losses that are still open."""
        for lost in self._rules.close():
            self._time_lost(lost)
        self._record.close()

    def _request_swap(self, node: int, generation: int, cause: str) -> str:
        """Ask the machine to replace a node; returns why it does not, or ""."""
        why_not: list[str] = []
        swap = partial(self._job.machine.request_swap, hung=generation <= self.hung_epoch)
        self._job.input(lambda: why_not.append(swap(node, generation, cause)))
        return "".join(why_not)

    def _leave_out(self, action: WouldHave) -> None:
        """Log an action of a verdict, which has its own line, or tell that the job has gone on."""
        if action.went_on:
            self._tell(Notice("would_have", action.ended_text(), asdict(action)))
        else:
            self._log(WouldHaveEvent(text=action.text, data=action))

    def _is_repaired(self, found: Diagnosis) -> bool:
        if self._repair is None or found.syndrome is not Syndrome.CORRUPTION:
            return False
        return self._repair.differ(self._rules.epoch, found)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            # An error goes to the loop's exception handler.
            task.result()

    async def _mention(self, epoch: int, wait: LongWait) -> None:
        places = script_lines(await self._read_stacks(epoch, wait.stacks_of))
        self._show(Notice("warning", f"{wait.text}: {places}" if places else wait.text, {}))

    async def _act(self, epoch: int, found: Diagnosis) -> None:
        # The healthy rank first: reading a stopped suspect's stack lets it run for a moment.
        stacks = await self._read_stacks(epoch, found.stacks_of[:1])
        stacks |= await self._read_stacks(epoch, found.stacks_of[1:])
        if self._watching:
            self._announce_left_out(epoch, found, stacks)
            return
        action = "restart" if found.failures else "report"
        # A restart would not bring a cut link back.
        why_not = ""
        if found.failures and found.links:
            why_not = self._swap(found.nodes[-1], epoch, found.text)
            action = "restart" if why_not else "swap"
        self._announce(epoch, found, action, stacks)
        if why_not:
            text = f"node {found.nodes[-1]} is not swapped: {why_not}"
            self._show(Notice("warning", f"{text}. Training needs the link to return", {}))
        if action == "restart":
            self._order_restart(epoch, found)

    def _order_restart(self, epoch: int, found: Diagnosis) -> None:
        """One end of a cut link is told to probe it, so that the job can wait for its return."""
        node_of = self._rules.node_of
        nodes = {node for one in found.failures if (node := node_of(one.rank)) is not None}
        for node in nodes:
            own = tuple(one for one in found.failures if node_of(one.rank) == node)
            links = [link for link in found.links if node in link and node == max(nodes)]
            peers = {end for link in links for end in link} - {node}
            cut_off = tuple((self._manager_of(n), self._rules.probe_address(n)) for n in peers)
            self._restarts[node] = RestartOrder(epoch, own, tuple(filter(all, cut_off)))
            self._send(node, self._restarts[node])

    def _announce(self, epoch: int, found: Diagnosis, action: str, stacks: dict[str, str]) -> None:
        if hardware := self._hardware({*found.nodes, *(n for link in found.links for n in link)}):
            text = f"{found.text.rstrip('.')}.{hardware_text(hardware)}".removesuffix(".")
            found = replace(found, text=text, evidence=found.evidence | {"hardware": hardware})
        self._log(verdict_event(found, epoch, action, stacks))
        # The incident's line comes only after the recovery.  FirstCause shows a watchdog's finding.
        if all(failure.job_wide for failure in found.failures):
            self._show(Notice("verdict", _terminal_text(found, action), {}))
        if places := script_lines(stacks):
            # A rank that is starting has not restored its step yet.
            in_setup = found.evidence.get("phase") == "starting"
            when = "in the set-up" if in_setup else f"at step {found.step}"
            when = "after that" if "collectives" in found.evidence else when
            what = "wait" if found.evidence.get("proven") is False else "hang"
            text = f"{what} {when}: {places} (stacks: ftrain report --html)"
            self._show(Notice("verdict", text, {}))

    async def _read_stacks(self, epoch: int, ranks: tuple[int, ...]) -> dict[str, str]:
        nodes = {rank: node for rank in ranks if (node := self._rules.node_of(rank)) is not None}
        return await self.stacks(epoch, nodes, _STACK_S)

    async def stacks(
        self, epoch: int, nodes: Mapping[int, int], timeout_s: float
    ) -> dict[str, str]:
        """The stacks of those ranks that answer in time; ``nodes`` has the node of each."""
        futures = {}
        for rank, node in nodes.items():
            futures[rank] = asyncio.get_running_loop().create_future()
            self._stacks[epoch, rank] = futures[rank]
            self._send(node, StackRequest(epoch, rank))
        if futures:
            await asyncio.wait(futures.values(), timeout=timeout_s)
        for rank in futures:
            self._stacks.pop((epoch, rank), None)
        return {str(rank): f.result() for rank, f in futures.items() if f.done() and f.result()}

    def _time_lost(self, lost: TimeLost) -> None:
        found = lost.diagnosis
        self._log(
            SlowdownEvent(
                syndrome=found.syndrome,
                ranks=found.ranks,
                links=found.links,
                lost_s=round(lost.lost_s, 6),
                ended=lost.ended,
            )
        )
        # A slowdown is swapped only if it still lasts at its first report, ten seconds on.
        if lost.ended or self._config.stragglers != "swap" or found.location is Location.UNKNOWN:
            return
        if found.syndrome is Syndrome.UNEVEN_LOAD:
            return
        epoch = self._rules.epoch
        node = found.nodes[-1]
        if self._watching:
            self._leave_out_swap(epoch, node, found)
            return
        why_not = _NO_SNAPSHOT
        if not self._rules.without_session:
            why_not = self._swap(node, epoch, found.text)
        if not why_not:
            self._announce(epoch, found, "swap", {})
        elif (epoch, node) not in self._refused_swaps:
            self._refused_swaps.add((epoch, node))
            self._show(Notice("warning", f"node {node} is not swapped: {why_not}", {}))

    def _leave_out_swap(self, epoch: int, node: int, found: Diagnosis) -> None:
        if (epoch, node) in self._refused_swaps or self._rules.without_session:
            return
        self._refused_swaps.add((epoch, node))
        action = replace(would_have(Action.SWAP, found, epoch), nodes=(node,))
        self._tell(Notice("would_have", f"node {node} stays slow: {action.text}", asdict(action)))

    def _announce_left_out(self, epoch: int, found: Diagnosis, stacks: dict[str, str]) -> None:
        """Announce a verdict on a job that is only watched, with what ftrain would have done."""
        done = "restarted the ranks" if found.failures else "only reported this"
        if found.syndrome is Syndrome.CORRUPTION and self._would_repair and not found.failures:
            done = "restarted the ranks from the last state on which they agreed"
            self._leave_out(would_have(Action.RESTART, found, epoch))
        text = f"{found.text.rstrip('.')}. Without preset=watch, ftrain would have {done}"
        self._announce(epoch, replace(found, text=text, failures=()), "report", stacks)


def _manager_address(job: JobContext, node: int) -> str:
    return next((report.smp_address for report in job.machine.reports if report.node == node), "")


def _terminal_text(found: Diagnosis, action: str) -> str:
    """The verdict as it is logged and notified, with what ftrain does and what the user can do."""
    doing = {"restart": "restarting the ranks: ", "swap": "swapping a node: "}.get(action, "")
    advice = ""
    if found.syndrome is Syndrome.MISMATCH or "uneven_updates" in found.evidence:
        advice = _UNEQUAL_CALLS
    elif found.syndrome is Syndrome.CORRUPTION and action == "report":
        advice = _UNEQUAL_REPLICAS
    elif action == "report":
        advice = _SLOW_ADVICE.get(found.syndrome, "")
    return f"{doing}{found.text}{advice}"
