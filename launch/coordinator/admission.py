"""Answers the hosts that ask to join the job."""

from __future__ import annotations

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import JoinAnswer, JoinRequest, Notice
from ftrain.comms.transport.channel import Channel
from ftrain.launch.common.output.host_names import own_name
from ftrain.launch.common.validation.joining import (
    COORDINATOR_HOST,
    HostDetails,
    JobBucket,
    arguments_warning,
    join_request,
    leave_mark,
)
from ftrain.launch.coordinator.features.base import JobContext
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.launch.coordinator.features.write_checks import WriteChecks
from ftrain.launch.coordinator.host_registry import HostRegistry


class Admission:
    """Leaves the file by which hosts recognise the checkpoint directory, and admits them.

    Hosts are compared with ``launched``, since the features of a watched job see other settings.
    """

    def __init__(self, job: JobContext, launched: JobSpec) -> None:
        self._job = job
        self._mark = leave_mark(job.spec, job.launch)
        takeover = job.term is not None and job.term.stored.has_begun
        self._hosts = HostRegistry(launched, takeover=takeover)

    async def assign(self, channel: Channel) -> None:
        """Answer a host that asks for a node rank."""
        await self._hosts.assign(channel)

    async def admit(self, request: JoinRequest, channel: Channel) -> JoinAnswer:
        """The answer to a supervisor that has a node rank."""
        if refused := await self._hosts.admit(request, channel):
            return JoinAnswer(refused)
        job = self._job
        node = request.node
        details = HostDetails.of(request)
        if job.term is not None:
            job.term.joined(node, details.supervisor)
        if text := job.log.names.joined(node, details.names, member=node in job.machine.members):
            job.log.announce(Notice("info", text, {}), node)
        if text := arguments_warning(request, join_request(job.spec)):
            job.log.announce(Notice("warning", text, {}), node)
        for own, name in own_name(job.spec).items():
            channel.post(Notice(COORDINATOR_HOST, name, {"node": own}))
        if remote := job.spec.config.checkpoint.remote:
            direct = job.features[DirectUploads].active
            has_trained = job.features[WriteChecks].has_trained
            channel.post(JobBucket(place_name(remote), job.launch, direct, has_trained))
        known = [report.incarnation for report in job.machine.reports if report.node == node]
        return JoinAnswer("", self._mark, max(known, default=0))
