"""An agent's connection to the coordinator, whichever process that is at the moment."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from ftrain.comms.errors import AuthenticationError, FtrainError, PeerLostError
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.diagnosis_messages import (
    KnownWaits,
    ProbeOrder,
    RestartOrder,
    StackRequest,
    TimingOrder,
)
from ftrain.comms.protocol.messages import (
    NO_MTBF,
    CheckpointEvery,
    Directive,
    LastStepAge,
    Mtbf,
    NodeReport,
    NodeState,
    Notice,
    OpenStore,
    Order,
    RepairOrder,
)
from ftrain.comms.transport.channel import Channel, Identity
from ftrain.launch.agent.oversized import post_what_fits
from ftrain.launch.common.checkpoints.save_messages import AwaitedAnswer, SaveOrder
from ftrain.launch.common.coordination.leader_address import coordinator_channel
from ftrain.launch.common.object_store.upload_orders import UploadCancel, UploadOrder
from ftrain.launch.common.records.relay import RecordsOffer

_RECONNECT_S_MIN, _RECONNECT_S_MAX = 0.02, 0.5
_NOTICES_MAX = 100  # kept while there is no coordinator

_DiagnosisOrder = ProbeOrder | StackRequest | RestartOrder | TimingOrder | KnownWaits


class CoordinatorClient:
    """Reconnects indefinitely, and begins each connection with the node's current ``report``.

    ``on_directive`` gets each directive, and ``on_store`` each order to open a store.
    """

    def __init__(
        self,
        job: JobSpec,
        node: int,
        incarnation: int,
        *,
        report: Callable[[], NodeReport],
        on_directive: Callable[[Directive], None],
        on_store: Callable[[OpenStore], None],
    ) -> None:
        self._job = job
        self._identity = Identity(job.run_id, "agent", node, incarnation)
        self._report = report
        self._on_directive = on_directive
        self._on_store = on_store
        self.on_diagnosis: Callable[[_DiagnosisOrder], None] | None = None
        self.on_records: Callable[[RecordsOffer], None] | None = None
        self.on_upload: Callable[[UploadOrder | UploadCancel], None] | None = None
        self.on_repair: Callable[[RepairOrder], None] | None = None
        self.on_save: Callable[[SaveOrder], None] | None = None
        self.on_awaited: Callable[[AwaitedAnswer], None] | None = None
        # These are the newest that any coordinator has sent.
        self.mtbf = NO_MTBF
        self.checkpoint_every_s = 0.0
        self.directive_s = 0.0  # monotonic, when the newest came; 0: none has
        self._channel: Channel | None = None
        self._notices: list[Notice] = []
        self._repeated: dict[str, Notice] = {}  # by kind: what a new coordinator must hear again
        self._stepped: tuple[NodeReport, float] | None = None  # first report of the newest step
        self._omitted = ""  # the newest warning about a message that was too large

    @property
    def connected(self) -> bool:
        """Whether there is a coordinator to send to."""
        return self._channel is not None and not self._channel.closed

    def send(self, message: object) -> None:
        """Send to the coordinator; lost when there is none."""
        if isinstance(message, NodeReport) and message.state is NodeState.RUNNING:
            known = self._stepped[0].step_max if self._stepped is not None else -1
            if message.step_max != known:
                self._stepped = message, time.monotonic()
        if self._channel is not None:
            with suppress(PeerLostError):
                omitted = post_what_fits(self._channel.post, message)
                if omitted and omitted != self._omitted:
                    self._omitted = omitted
                    self.notify("warning", f"node {self._identity.node}: {omitted}")

    def notify(self, kind: str, text: str, **data: object) -> None:
        """A notice for whoever watches the job; kept until there is a coordinator."""
        self._notices = [*self._notices, Notice(kind, text, data)][-_NOTICES_MAX:]
        if kind == "total_steps":
            self._repeated[kind] = self._notices[-1]
        elif kind == "save":
            # The request for one particular snapshot is not replaced by one for any later step.
            key = "keep" if "epoch" in data else kind
            self._repeated[key] = Notice(kind, text, {**data, "repeated": True})
        self._send_notices()

    async def run(self) -> None:
        """Stay connected. Raises :class:`AuthenticationError` when the coordinator refuses us."""
        pause_s = _RECONNECT_S_MIN
        while True:
            try:
                async with coordinator_channel(self._job, self._identity) as channel:
                    self._channel, pause_s = channel, _RECONNECT_S_MIN
                    for notice in self._repeated.values():
                        self.send(notice)
                    if self._stepped is not None:
                        report, at_s = self._stepped
                        age_s = time.monotonic() - at_s
                        self.send(LastStepAge(report.step_max, age_s, report.step_s))
                    self._send_notices()
                    self.send(self._report())
                    while True:
                        self._dispatch(await channel.receive())
            except AuthenticationError:
                raise
            except FtrainError:
                pass  # it is being restarted
            finally:
                self._channel = None
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _RECONNECT_S_MAX)

    def _dispatch(self, message: object) -> None:
        if isinstance(message, Directive):
            self.directive_s = time.monotonic()
            if message.order is not Order.WAIT:
                self._on_directive(message)
        elif isinstance(message, Mtbf):
            self.mtbf = message
        elif isinstance(message, CheckpointEvery):
            self.checkpoint_every_s = message.seconds
        elif isinstance(message, OpenStore):
            self._on_store(message)
        elif isinstance(message, _DiagnosisOrder) and self.on_diagnosis:
            self.on_diagnosis(message)
        elif isinstance(message, RecordsOffer) and self.on_records:
            self.on_records(message)
        elif isinstance(message, UploadOrder | UploadCancel) and self.on_upload:
            self.on_upload(message)
        elif isinstance(message, RepairOrder) and self.on_repair:
            self.on_repair(message)
        elif isinstance(message, SaveOrder) and self.on_save:
            self.on_save(message)
        elif isinstance(message, AwaitedAnswer) and self.on_awaited:
            self.on_awaited(message)

    def _send_notices(self) -> None:
        while self._notices and self.connected:
            self.send(self._notices.pop(0))
