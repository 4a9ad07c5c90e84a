"""A rank's connection to its fleet, which every replica strategy uses."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace

from ftrain.comms.errors import AuthenticationError, PeerLostError, SessionError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.protocol.messages import GroupState, MatchingSettings
from ftrain.comms.fleet.settings import FleetSettings
from ftrain.comms.fleet.site_advice import coordinator_advice
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.handshake import Identity
from ftrain.comms.protocol.messages import FleetObstacle
from ftrain.runtime.extensions.replicas.formation import Formation
from ftrain.runtime.extensions.replicas.standing import Standing

_QUIET_S = 10.0  # a longer wait for admission is reported
_ABSENT_S = 2.0  # without a coordinator, which takes less to be started again


@dataclass(frozen=True, slots=True)
class FleetPlace:
    """Where a rank belongs in a fleet."""

    coordinator: str  # host:port
    run_id: str
    secret: bytes
    group: int  # number of its replica group
    rank: int = 0  # in that
    ranks: int = 1
    store: str = ""  # host:port of the group's store; "" for a single rank
    bind: str = "127.0.0.1"
    host: str = ""  # under which others reach this rank; "": as bind
    launch: str = ""  # equal in all lives of the rank
    ways: tuple[str, ...] = ()  # addresses of this host's other interfaces
    connections: int = 1  # to the next member on another host
    congestion: str = ""  # control of these; "": the system's
    join_timeout_s: float = 600.0
    patient: bool = True  # it waits for as long as other groups are missing
    telemetry_fd: int = -1  # the page that gets the traffic counters
    size_setting: str = ""  # that lets the groups differ in size, if this one has it
    port: int = 0  # that the host's ranks share; 0: any free ports
    encrypt: bool = True
    restarted: bool = False  # the group has restored its state after a failure, within its launch
    run_dir: str = ""  # the group's
    checkpoint_dir: str = ""  # "": it has no checkpoints

    @property
    def size_rule(self) -> str:
        """What must be equal in all groups for their ranks to connect."""
        return self.size_setting or (
            f"number of ranks (here {self.ranks}), unless all use DiLoCo with diloco.mixed_sizes "
            "or diloco.own_pace, which this group does not"
        )


class FleetConnection:
    """The ring endpoint, the state server and the group's store of one rank.

    ``terms`` must match in all groups.  Once ``ending()``, this group is leaving and waits for no
    more groups.  ``step`` returns the step up to which its state is averaged with other groups.
    Raises PeerLostError if the group's other ranks do not connect.
    """

    def __init__(
        self,
        place: FleetPlace,
        terms: MatchingSettings,
        ending: Callable[[], bool],
        settings: FleetSettings,
        step: Callable[[], int] = lambda: -1,
    ) -> None:
        self.place = place
        self._step = step
        self._came_with = GroupState(step(), restarted=place.restarted)
        self._trains = False
        self.fetched_bytes = 0  # of state, from other groups
        self._closing, self._closed = threading.Lock(), False
        self.formation = Formation(place.store, place.rank, place.ranks)
        incarnation = self.formation.incarnation()
        peer = place.group * place.ranks + place.rank
        identity = Identity(place.run_id, "rank", peer, incarnation)
        ring = replace(settings.ring, connections=place.connections, congestion=place.congestion)
        self._page = TelemetryPage(place.telemetry_fd)
        access = Access(identity, place.secret, place.bind, place.host, place.port, place.encrypt)
        self.server = Standing(access)
        self.fleet = Fleet(
            place.coordinator,
            place.run_id,
            place.secret,
            peer,
            incarnation,
            bind=place.bind,
            host=place.host,
            port=place.port,
            encrypt=place.encrypt,
            state=self.server.address,
            rank=place.rank,
            ranks=place.ranks,
            ways=place.ways,
            terms=(*terms, ("fleet.connections", str(place.connections))),
            launch=place.launch,
            ending=ending,
            settings=replace(settings, ring=ring),
            on_traffic=self._publish,
            group_state=self._group_state,
        )
        if place.ranks > 1:
            try:
                self.fleet.meet(self.formation.addresses(self.fleet.address))
            except PeerLostError:  # the next generation binds new ports
                self.close()
                raise

    def enter(self, note: Callable[[str], None]) -> None:
        """Wait until the fleet admits this rank; ``note`` is told why that takes long.

        Raises FleetLeftError, TimeoutError, RunEndedError, or UsageError for a refused group.
        """
        try:
            self._wait_for_view(note)
        except AuthenticationError as error:
            if "fleet.encrypt" in str(error) or "check-site" in str(error):  # it says all
                raise SessionError(str(error)) from None
            raise SessionError(  # a restart would not help
                f"{error}; all groups of a fleet need the same FTRAIN_SECRET, fleet.run_id and "
                f"{self.place.size_rule}"
            ) from None
        if self.place.rank == 0:
            self.fleet.tell_of_absence(note)

    def settle(self) -> None:
        """This rank has the fleet's state: serve it to others, and tell the coordinator."""
        self.server.settle()
        self._trains = True
        self.fleet.report_state()

    def close(self, leave_s: float | None = None) -> None:
        """Disconnect; with ``leave_s``, first try for so long to leave in order."""
        with self._closing:
            if self._closed:
                return
            self._closed = True
            if leave_s is None:
                self.fleet.close()
            else:
                self.fleet.leave(leave_s)
            self.server.close()
            self._publish(*self.fleet.traffic())

    def _wait_for_view(self, note: Callable[[str], None]) -> None:
        timeout_s = self.place.join_timeout_s
        if self.place.patient:
            try:
                self.fleet.wait_for_view(min(_QUIET_S, timeout_s))
                return
            except TimeoutError as error:
                tries = f"; it is tried for {timeout_s:g} s (fleet.join_timeout_s)"
                access = self.fleet.access
                if advice := coordinator_advice(self.place.coordinator, access, error.__cause__):
                    tries += f". {advice}"
                if self.place.rank == 0:
                    note(f"{error}{tries if self.fleet.absent_s else ''}")
        while True:
            try:
                self.fleet.wait_for_view(timeout_s)
                return
            except TimeoutError:
                if self.fleet.absent_s >= timeout_s or not self.place.patient:
                    raise

    def _group_state(self) -> GroupState:
        return GroupState(self._step(), trains=True) if self._trains else self._came_with

    def _obstacle(self) -> FleetObstacle:
        # The fleet's thread may tick before its constructor has returned.
        fleet: Fleet | None = getattr(self, "fleet", None)
        if fleet is None or self._closed:
            return FleetObstacle.NONE
        if fleet.absent_s > _ABSENT_S:
            return FleetObstacle.NO_COORDINATOR
        return FleetObstacle.TOO_FEW if fleet.too_few else FleetObstacle.NONE

    def _publish(self, sent: int, received: int) -> None:
        self._page[Word.FLEET_OBSTACLE] = self._obstacle()
        self._page[Word.FLEET_SENT_BYTES] = sent + self.server.sent_bytes
        self._page[Word.FLEET_RECEIVED_BYTES] = received + self.fetched_bytes
