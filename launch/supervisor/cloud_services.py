"""Reads what the metadata services of EC2, Google and Azure announce about this machine."""

from __future__ import annotations

import math
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Protocol

import msgspec

from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import SPOT_NOTICE_S, SpotConfig
from ftrain.launch.supervisor.metadata_client import Answer, MetadataClient, MetadataError

# All three clouds answer here, so no name has to be resolved.
METADATA_ENDPOINT = "http://169.254.169.254"
_TOKEN_S = 6 * 3600
_GOOGLE_MAINTENANCE_S = 3600.0  # for machines with GPUs
_AZURE_FIRST_ANSWER_S = 120.0  # the first request turns Scheduled Events on


@dataclass(frozen=True, slots=True)
class CloudNotice:
    """An announcement that this machine will end, or is likely to."""

    cause: str
    deadline_s: float = math.inf  # on the monotonic clock; an early warning has none


class NoticeSource(Protocol):
    """Where a supervisor gets its notices."""

    async def read(self) -> list[CloudNotice]:
        """What is announced at this moment; raises :class:`MetadataError`."""


def cloud_service(config: SpotConfig) -> NoticeSource | None:
    """The service of the cloud that the user has named; None if there is nothing to poll."""
    kinds: dict[str, type[_Ec2 | _Google | _Azure]]
    kinds = {"ec2": _Ec2, "google": _Google, "azure": _Azure}
    if config.cloud not in kinds:
        return None
    return kinds[config.cloud](MetadataClient(config.endpoint or METADATA_ENDPOINT))


class _InstanceAction(msgspec.Struct):
    action: str
    time: str = ""


class _Rebalance(msgspec.Struct, rename="camel"):
    notice_time: str


class _Ec2:
    def __init__(self, client: MetadataClient) -> None:
        self._client = client
        self._headers: dict[str, str] | None = None

    async def read(self) -> list[CloudNotice]:
        answer = await self._get("spot/instance-action")
        if answer.status != 404:
            found = _decode(answer, _InstanceAction)
            usual_s = 0.0 if found.action == "hibernate" else SPOT_NOTICE_S["ec2"]
            deadline_s = _preemption_deadline_s(found.time, answer, usual_s)
            return [CloudNotice("EC2's interruption notice", deadline_s)]
        answer = await self._get("events/recommendations/rebalance")
        if answer.status == 404:
            return []
        _decode(answer, _Rebalance)
        return [CloudNotice("EC2's rebalance recommendation")]

    async def _get(self, item: str) -> Answer:
        path = f"/latest/meta-data/{item}"
        if self._headers is not None:
            answer = await self._client.request("GET", path, self._headers)
            if answer.status != 401:  # else the token has expired
                return answer
        self._headers = await self._token_header()
        return await self._client.request("GET", path, self._headers)

    async def _token_header(self) -> dict[str, str]:
        lifetime = {"X-aws-ec2-metadata-token-ttl-seconds": str(_TOKEN_S)}
        try:
            token = (await self._client.request("PUT", "/latest/api/token", lifetime)).text()
        except MetadataError as error:
            # Tokens may be optional.  A 404 for the notice would not show that this is EC2.
            probe = await self._client.request("GET", "/latest/meta-data/instance-id", {})
            if probe.status == 200 and probe.body.startswith("i-"):
                return {}
            raise MetadataError(f"no token: {error}") from None
        if not re.fullmatch("[!-~]+", token):
            raise MetadataError("a malformed token")
        return {"X-aws-ec2-metadata-token": token}


class _Google:
    """Google gives no times, so a period begins when this host first sees the notice."""

    def __init__(self, client: MetadataClient) -> None:
        self._client = client
        self._preemption_s = math.inf
        self._maintenance_s = math.inf

    async def read(self) -> list[CloudNotice]:
        now_s = time.monotonic()
        preempted = await self._get("preempted")
        if preempted == "TRUE":
            self._preemption_s = min(self._preemption_s, now_s + SPOT_NOTICE_S["google"])
            return [CloudNotice("Google's preemption notice", self._preemption_s)]
        if preempted != "FALSE":
            raise MetadataError("instance/preempted is neither TRUE nor FALSE")
        if await self._get("maintenance-event") != "TERMINATE_ON_HOST_MAINTENANCE":
            self._maintenance_s = math.inf
            return []
        self._maintenance_s = min(self._maintenance_s, now_s + _GOOGLE_MAINTENANCE_S)
        return [CloudNotice("Google's maintenance notice", self._maintenance_s)]

    async def _get(self, item: str) -> str:
        path = f"/computeMetadata/v1/instance/{item}"
        return (await self._client.request("GET", path, {"Metadata-Flavor": "Google"})).text()


class _ScheduledEvent(msgspec.Struct, rename="pascal"):
    event_type: str
    resources: list[str]
    event_status: str = "Scheduled"
    not_before: str | None = None


class _ScheduledEvents(msgspec.Struct, rename="pascal"):
    events: list[_ScheduledEvent]


class _Azure:
    def __init__(self, client: MetadataClient) -> None:
        self._client = client
        self._name = ""
        self._extra_s = _AZURE_FIRST_ANSWER_S

    async def read(self) -> list[CloudNotice]:
        if not self._name:
            answer = await self._get("instance/compute/name?api-version=2021-02-01&format=text")
            self._name = answer.text().lower()
        if not self._name:
            raise MetadataError("it gives no name for this machine")
        answer = await self._get("scheduledevents?api-version=2020-07-01", self._extra_s)
        events = _decode(answer, _ScheduledEvents).events
        self._extra_s = 0.0
        # The machines of a scale set get each other's events.
        own = [event for event in events if self._name in map(str.lower, event.resources)]
        return [notice for event in own if (notice := _azure_notice(event, answer))]

    async def _get(self, item: str, extra_s: float = 0.0) -> Answer:
        return await self._client.request("GET", f"/metadata/{item}", {"Metadata": "true"}, extra_s)


def _azure_notice(event: _ScheduledEvent, answer: Answer) -> CloudNotice | None:
    kind = event.event_type
    cause = f"Azure's {kind} event"
    when = event.not_before or ""
    if event.event_status == "Started":
        # A reboot stays listed for minutes after the machine is back.
        return CloudNotice(cause, time.monotonic()) if kind in ("Preempt", "Terminate") else None
    if kind == "Preempt":
        return CloudNotice(cause, _preemption_deadline_s(when, answer, SPOT_NOTICE_S["azure"]))
    if kind not in ("Terminate", "Reboot", "Redeploy"):
        return None
    left_s = _left_s(when, answer)
    return CloudNotice(cause, math.inf if left_s is None else time.monotonic() + left_s)


def _decode[T](answer: Answer, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(answer.text(), type=kind)
    except BAD_INPUT:
        raise MetadataError(f"an unexpected answer for {answer.path}") from None


def _preemption_deadline_s(when: str, answer: Answer, usual_s: float) -> float:
    """This host's clock counts only if the service has none, and the result is plausible."""
    left_s = _left_s(when, answer)
    if left_s is None or (_unix_s(answer.date) is None and not 0 <= left_s <= usual_s):
        left_s = usual_s
    return time.monotonic() + left_s


def _left_s(when: str, answer: Answer) -> float | None:
    end_s = _unix_s(when)
    if end_s is None:
        return None
    service_s = _unix_s(answer.date)
    # The header is rounded down to seconds.
    return end_s - (time.time() if service_s is None else service_s + 1)


def _unix_s(text: str) -> float | None:
    for parse in (datetime.fromisoformat, parsedate_to_datetime):
        with suppress(ValueError, OverflowError):
            moment = parse(text)
            return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return None
