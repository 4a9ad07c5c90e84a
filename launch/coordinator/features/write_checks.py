"""Keeps a job with direct uploads from training if the store denies a host's writes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace

from ftrain.comms.errors import ConfigError, ObjectStoreError
from ftrain.comms.protocol.messages import Formation, NodeReport, Notice
from ftrain.launch.common.object_store.write_check import DIRECT_UPLOADS, WriteCheck
from ftrain.launch.common.validation.joining import is_spread
from ftrain.launch.coordinator.features.base import JobContext, JobFeature, MessageHandlers
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.recovery.protocol.membership.effects import EndJob

_ANSWER_S_MAX = 30.0  # then the store counts as unreachable, which keeps no job from training
_POLL_S = 0.05
_REFUSED = "no step is trained, because"


class WriteChecks(JobFeature):
    """Has each supervisor try a write once, and puts a refusal into the formation.

    The ranks raise it when they begin a step.  Writes that are denied later are a lapse.

    Attributes:
        has_trained: whether ranks have completed an update in this launch.
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self.has_trained = False
        self._direct = job.features[DirectUploads]
        self._refusals: dict[int, str] = {}  # by the node rank of each host that has answered
        self._has_asked = False
        self._given = ""  # to the ranks

    def messages(self) -> MessageHandlers:
        """A supervisor has tried to write."""
        return {WriteCheck: self._hear}

    def _hear(self, node: int, check: WriteCheck) -> None:
        self._refusals[node] = check.refusal
        if node == self._job.spec.config.launch.node_rank:
            self._direct.own_refusal = check.refusal

    def notices(self) -> Sequence[Notice]:
        """Ask a supervisor that has just connected."""
        return [Notice(DIRECT_UPLOADS, "", {})] if self._direct.is_promised else []

    def on_report(self, report: NodeReport) -> None:
        """Note the first update."""
        self.has_trained |= report.updates.step > 0

    def after_batch(self) -> None:
        """Ask the connected supervisors, once a host turns out not to share the directory."""
        if not self._has_asked and self._direct.is_promised:
            self._has_asked = True
            self._job.log.show(Notice(DIRECT_UPLOADS, "", {}))

    async def before_planning(self) -> None:
        """Wait for the answers before the first generation with direct uploads."""
        job = self._job
        await self._direct.await_checks()
        if not self._direct.is_promised or (self.has_trained and self._direct.store is not None):
            return
        self.after_batch()
        deadline_s = time.monotonic() + _ANSWER_S_MAX
        while unknown := self._hosts(job.agents.nodes) - self._refusals.keys():
            if time.monotonic() > deadline_s:
                self._refusals |= dict.fromkeys(unknown, "")
            await asyncio.sleep(_POLL_S)

    async def amend_formation(self, formation: Formation) -> Formation:
        """Add the refusal of a host that has ranks, or of a spare if no step is trained yet."""
        nodes = {place.node for place in formation.places}
        if not self.has_trained:
            nodes |= self._job.agents.nodes
        refused = sorted(host for host in self._hosts(nodes) if self._refusals.get(host))
        if not refused:
            return formation
        who = f"node {refused[0]}" if is_spread(self._job.spec) else "this host"
        text = f"{who} can't upload checkpoints: {self._refusals[refused[0]]}"
        if self._direct.store is None and not self._direct.is_shared:
            raise ObjectStoreError(f"not all hosts see the run's checkpoints, and {text}")
        self._given = f"{_REFUSED} {text}"
        return replace(formation, write_refusal=self._given)

    async def amend_end(self, end: EndJob) -> EndJob:
        """The refusal is no fault of the rank that has raised it."""
        if self._given and _REFUSED in end.reason and end.exit_code == ConfigError.exit_code:
            return replace(end, reason=self._given)
        return end

    def _hosts(self, nodes: Iterable[int]) -> set[int]:
        spec = self._job.spec
        return set(nodes) if is_spread(spec) else {spec.config.launch.node_rank}
