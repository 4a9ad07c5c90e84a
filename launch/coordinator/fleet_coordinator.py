"""The process that coordinates a fleet: ``python -m ftrain.launch.coordinator.fleet_coordinator``.

The supervisor restarts it on the same listening socket.  Its persistent state is in the fleet's
directory or in etcd.  With etcd every launch of the fleet runs one: one leads and the others stand
by.  Events go to the event log, and as one line each to the supervisor.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import socket
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from ftrain.comms.errors import FtrainError, RunDirectoryError
from ftrain.comms.files.background import BRIEF_S, FileQueue
from ftrain.comms.fleet.access import Access, run_of
from ftrain.comms.fleet.leader_file import read_leader, write_leader
from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.fleet.protocol.topology import Topology
from ftrain.comms.fleet.server import TICK_S, FleetServer, decode_hard
from ftrain.comms.fleet.site_check import SiteChecks
from ftrain.comms.host.process import die_with_parent, ignore_stop_signals
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.handshake import Identity
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.protocol.waits import Wait
from ftrain.comms.store.base import CoordinatorStore, Leader, Term
from ftrain.launch.common.coordination.fleet_job import END_SIGNAL, FleetJob, read_fleet_job
from ftrain.launch.common.coordination.fleet_store import open_store
from ftrain.launch.common.output.notifications import EventNotifications, Run
from ftrain.launch.common.processes.heartbeat import answer_heartbeats
from ftrain.launch.common.run_files.events import (
    EVENTS_FILE,
    WaitEvent,
    write_event,
    write_fleet_notice,
)
from ftrain.launch.common.run_files.status_file import FLEET_STATUS_FILE, StatusFile
from ftrain.launch.common.run_files.waits import WaitFile, WaitTracker
from ftrain.launch.coordinator.election import ElectionCandidate
from ftrain.recovery.injection.coordinator_hold import write_pid

_EVENTS_BYTES_MAX = 64 * 1024 * 1024


def machine_of(job: FleetJob, state: bytes | None) -> FleetCoordinator:
    """The coordinator's machine as configured."""
    config = job.config
    hard = decode_hard(state)
    if hard is not None and not job.began_s < hard.ended_s <= time.time():  # an earlier launch's
        hard = replace(hard, ended_s=0.0)
    limits = Limits(
        silence_ticks=max(1, round(config.silence_s / TICK_S)),
        patient_ticks=max(1, round(config.idle_timeout_s / TICK_S)),
        join_ticks=max(1, round(config.join_timeout_s / TICK_S)),
    )
    return FleetCoordinator(
        hard=hard,
        width=job.width,
        members_min=config.groups_min,
        members_expected=config.groups,
        gather_ticks=round(config.gather_s / TICK_S),
        limits=limits,
        founders=config.numbers,
    )


def has_begun(job: FleetJob) -> bool:
    """Whether the fleet was led in this launch: it trains, and no error is worth ending that."""
    return read_leader(job.leader_file) is not None


class Candidate(ElectionCandidate):
    """Coordinates the fleet whenever it wins the leader election."""

    subject = "fleet"
    outage_effect = (
        "the replica groups that train go on, but none can begin, come back or leave for now"
    )

    def __init__(
        self,
        job: FleetJob,
        store: CoordinatorStore,
        listener: socket.socket,
        address: str,
        announce: Callable[[Notice], None],
    ) -> None:
        super().__init__(store, listener, address, announce, contested=bool(job.store.endpoints))
        self._job = job
        self._machine: FleetCoordinator | None = None  # while it leads

    def waits(self) -> list[Wait]:
        """What the fleet waits for, if this process coordinates it."""
        return self._machine.waits(TICK_S) if self._machine else []

    async def _serve(self, term: Term) -> None:
        job = self._job
        machine = machine_of(job, await asyncio.to_thread(term.load))
        await self._took_office(term)
        fleet, run_id, secret = job.config, run_of(job.run_id, job.width), job.secret.encode()
        identity = Identity(run_id, "fleet", -1, 0)
        access = Access(identity, secret, fleet.bind, fleet.host, fleet.port, fleet.encrypt)
        sites = SiteChecks(access, self._announce, fleet.congestion)
        server = FleetServer(
            machine,
            run_id,
            secret,
            save=term.save,
            announce=self._announce,
            lease_left_s=term.assured_s,
            topology=Topology(job.width, tick_s=TICK_S) if job.config.measure_links else None,
            host_timeout_s=4 * job.config.silence_s,
            encrypt=job.config.encrypt,
            sites=sites,
        )
        self._machine = machine
        try:
            await server.run(self._listener.dup())
        finally:
            self._machine = None
            sites.close()

    def _not_elected(self) -> None:
        if not self._contested:
            raise RunDirectoryError(
                f"another process coordinates the fleet in {self._job.directory}: stop that"
                " launch, or use another --run-dir"
            )

    def _read_leader(self) -> Leader | None:
        return read_leader(self._job.leader_file)

    def _write_leader(self, leader: Leader) -> None:
        write_leader(self._job.leader_file, leader)


async def coordinate(job: FleetJob, listener: socket.socket, address: str, pulse_fd: int) -> None:
    """Serve until the supervisor says that it is over."""
    answer_heartbeats(pulse_fd)
    files = FileQueue("ftrain-events")
    events = EventLog(Path(job.directory, EVENTS_FILE), _EVENTS_BYTES_MAX, queue=files)
    run = Run(job.run_id, str(Path(job.directory).parent))
    events.on_write = EventNotifications(run, own_groups=job.config.numbers).hear
    store = open_store(job)
    write_pid(Path(job.directory))
    status = StatusFile(Path(job.directory, FLEET_STATUS_FILE), lambda: address)
    status.changed()
    wait_file = WaitFile(Path(job.directory))

    def say(text: str) -> None:
        with contextlib.suppress(OSError):  # nobody reads it any more
            print(text, flush=True)

    def announce(notice: Notice) -> None:
        write_fleet_notice(events, notice)
        say(notice.text)

    def report_wait(event: WaitEvent) -> None:
        write_event(events, event)
        wait_file.record(event.data)
        if not event.data.ended:
            say(event.text)

    loop, candidate = asyncio.get_running_loop(), Candidate(job, store, listener, address, announce)
    work = loop.create_task(candidate.run())
    waits = loop.create_task(WaitTracker(report_wait).follow(candidate.waits))
    loop.add_signal_handler(END_SIGNAL, work.cancel)
    try:
        with contextlib.suppress(asyncio.CancelledError):
            await work
    finally:
        waits.cancel()
        wait_file.close()
        status.close(BRIEF_S)
        store.close()  # others need not wait for the end of a lease
        events.close()
        files.close(BRIEF_S)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one coordinator."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--job", required=True)
    parser.add_argument("--listen-fd", type=int, required=True)
    parser.add_argument("--pulse-fd", type=int, required=True)
    parser.add_argument("--address", required=True)
    options = parser.parse_args(argv)
    die_with_parent(os.getppid())
    ignore_stop_signals()
    job = read_fleet_job(options.job)
    try:
        with socket.socket(fileno=options.listen_fd) as listener:
            asyncio.run(coordinate(job, listener, options.address, options.pulse_fd))
    except FtrainError as error:
        print(error, file=sys.stderr)
        return FtrainError.exit_code if has_begun(job) else error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
