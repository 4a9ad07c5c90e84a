"""Polls for a cloud's notices, and decides when the supervisor acts on one.

A fleet's supervisor polls for all its replica groups, because the services limit their request
rates.  It passes the notices on in a file.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.output.formatting import age_text
from ftrain.launch.common.run_files.events import SpotData
from ftrain.launch.supervisor.cloud_services import (
    METADATA_ENDPOINT,
    CloudNotice,
    NoticeSource,
    cloud_service,
)
from ftrain.launch.supervisor.metadata_client import MetadataError

NOTICES_FILE = "notices.msgpack"
_POLL_S = 1.0
_FILE_POLL_S = 0.25
_FILE_WRITE_S = 3.0
_FAILURES_MAX = 3  # in a row, before the warning
_LEAD_S = 300.0  # training goes on until a deadline is this near
_LEFT_S_MIN = 5.0  # a machine that has outlived its deadline still tries to end its step


class NoticeWatch:
    """Follows one host's notices.

    Args:
        tell: is given each piece of news once, with its text for the user.
        preempt: is given a notice when it is due, and again if the deadline comes closer.
    """

    def __init__(
        self,
        config: FtrainConfig,
        source: NoticeSource,
        tell: Callable[[str, SpotData], None],
        preempt: Callable[[CloudNotice], None],
    ) -> None:
        self._config = config
        self._source = source
        self._tell = tell
        self._preempt = preempt
        self._notices: list[CloudNotice] = []
        self._warnings: set[str] = set()  # the causes that have had their early warning
        self._deadline_s = math.inf  # that the supervisor acts on
        self._failures = 0
        self._has_warned = False

    async def run(self) -> None:
        """Poll until cancelled."""
        period_s = _FILE_POLL_S if self._config.fleet.directory else _POLL_S
        while True:
            await self.poll()
            self.act(time.monotonic())
            # Hosts and replica groups poll at the same moments, so that they act together.
            await asyncio.sleep(period_s - time.time() % period_s)

    async def poll(self) -> None:
        """Ask the source once.  If it fails, what it has announced before still holds."""
        try:
            self._notices = await self._source.read()
            self._failures = 0
        except MetadataError as error:
            self._failures += 1
            if self._failures >= _FAILURES_MAX and not self._has_warned:
                self._has_warned = True
                self._report("unheard", self._unheard_text(error))

    def act(self, now_s: float) -> None:
        """Do what is due at this time of the monotonic clock."""
        self._warnings &= {notice.cause for notice in self._notices}
        lead_s = max(_LEAD_S, self._config.launch.stop_grace_s)
        for notice in sorted(self._notices, key=lambda one: one.deadline_s):
            if notice.deadline_s - now_s <= lead_s:
                self._due(notice, now_s)
            elif notice.cause not in self._warnings and math.isinf(self._deadline_s):
                self._warnings.add(notice.cause)
                self._report_notice("warning", notice, now_s)

    def _due(self, notice: CloudNotice, now_s: float) -> None:
        if math.isinf(self._deadline_s):
            self._report_notice("notice", notice, now_s)
        deadline_s = max(notice.deadline_s, now_s + _LEFT_S_MIN)
        if deadline_s < self._deadline_s:
            self._deadline_s = deadline_s
            self._preempt(replace(notice, deadline_s=deadline_s))

    def _report_notice(self, status: str, notice: CloudNotice, now_s: float) -> None:
        left_s = None if math.isinf(notice.deadline_s) else max(0, round(notice.deadline_s - now_s))
        end = "may end soon" if left_s is None else f"ends in {age_text(left_s)}"
        self._report(status, f"{notice.cause}: the machine {end}", notice.cause, left_s)

    def _report(self, status: str, text: str, cause: str = "", left_s: float | None = None) -> None:
        node = self._config.launch.node_rank
        self._tell(text, SpotData(node=node, status=status, cause=cause, left_s=left_s))

    def _unheard_text(self, error: MetadataError) -> str:
        spot = self._config.spot
        advice = f"check that spot={spot.cloud} names this machine's cloud"
        if spot.cloud == "ec2":
            advice += ", and for a container set the instance's metadata hop limit to 2"
        return (
            "preemption notices are not heard, because the metadata service at"
            f" {spot.endpoint or METADATA_ENDPOINT} can't be read ({error}): {advice}"
        )


def spot_notice(text: str, data: SpotData) -> Notice:
    """What a supervisor sends for the coordinator to log and show."""
    # If no host has the service, one line says enough.
    once = {"once": True} if data.status == "unheard" else {}
    return Notice("spot", f"node {data.node}: {text}", msgspec.to_builtins(data) | once)


def notice_source(config: FtrainConfig) -> NoticeSource | None:
    """Where a job's supervisor gets its notices; None if the user has named no cloud."""
    service = cloud_service(config.spot)
    if service is not None and config.fleet.directory:
        return _FleetNotices(Path(config.fleet.directory, NOTICES_FILE))
    return service


class SharedNotices:
    """A fleet's source, which copies what it reads into the fleet's directory."""

    def __init__(self, directory: Path, service: NoticeSource) -> None:
        self._path = directory / NOTICES_FILE
        self._service = service
        self._notices: list[CloudNotice] = []
        self.is_written = True  # whether the file has the newest notices

    async def read(self) -> list[CloudNotice]:
        """What the service announces; raises :class:`MetadataError`."""
        notices = await self._service.read()
        if notices != self._notices or not self.is_written:
            self._notices = notices
            self.is_written = False
            with suppress(OSError, RuntimeError):  # a full or stalled disk, or no thread
                await asyncio.wait_for(off_loop(self._write), _FILE_WRITE_S)
                self.is_written = True
        return notices

    def _write(self) -> None:
        write_atomically(self._path, msgspec.msgpack.encode(self._notices))


class _FleetNotices:
    """A replica group's source.  The writer is on this host, so it has the same clock."""

    def __init__(self, path: Path) -> None:
        self._path = path

    async def read(self) -> list[CloudNotice]:
        try:
            data = await off_loop(self._path.read_bytes)
            return msgspec.msgpack.decode(data, type=list[CloudNotice])
        except FileNotFoundError:
            return []
        except (OSError, RuntimeError, *BAD_INPUT) as error:
            raise MetadataError(f"{self._path}: {error}") from None
