"""A rank's connection to its fleet, which both replica strategies use."""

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

_QUIET_S = 10.0  # a longer wait for admission is reported to the user
# The coordinator is reported as missing after so long.  Restarting it takes less.
_ABSENT_S = 2.0


@dataclass(frozen=True, slots=True)
class FleetPlace:
    """A rank's position in a fleet, and its settings for connecting.  ``place.py`` fills it in."""

    coordinator: str  # the fleet coordinator's host:port, or a file that holds it
    run_id: str  # the fleet's name in handshakes
    secret: bytes  # shared by the whole fleet
    group: int  # the number of this rank's replica group
    rank: int = 0  # within the group
    ranks: int = 1  # the group's size
    store: str = ""  # host:port of the group's TCPStore; a single rank needs none
    bind: str = "127.0.0.1"  # the address on which this rank listens
    host: str = ""  # the address at which others reach this rank; "": the same as `bind`
    launch: str = ""  # identifies the group's launch, and stays the same when its ranks restart
    ways: tuple[str, ...] = ()  # further network paths: addresses of this host's other interfaces
    connections: int = 1  # TCP connections to the next member of the ring, if on another host
    congestion: str = ""  # their TCP congestion control; "": the system's default
    join_timeout_s: float = 600.0  # see FleetConnection.enter
    patient: bool = True  # wait for missing groups beyond that timeout, if the coordinator answers
    telemetry_fd: int = -1  # the rank's telemetry page, which gets the traffic counters; -1: none
    size_setting: str = ""  # for messages: the setting, if any, that lets the groups' sizes differ
    port: int = 0  # the listening port that the host's ranks share; 0: any free ports
    encrypt: bool = True  # use TLS between hosts
    restarted: bool = False  # the group has restored its state after a failure, within its launch
    run_dir: str = ""  # the group's own run directory
    checkpoint_dir: str = ""  # the group's checkpoints; "": it writes none

    @property
    def size_rule(self) -> str:
        """The end of an error message: what about their sizes the groups must have in common."""
        return self.size_setting or (
            f"number of ranks (here {self.ranks}), unless all use DiLoCo with diloco.mixed_sizes "
            "or diloco.own_pace, which this group does not"
        )


class FleetConnection:
    """Bundles one rank's endpoints, and takes the rank into the fleet and out of it.

    ``FleetMember`` or ``DilocoLink`` owns it.  The owner calls :meth:`enter`, gets the fleet's
    state, calls :meth:`settle`, trains, and calls :meth:`close`.  All ranks of a group must create
    theirs together; the constructor raises PeerLostError if the others do not connect.

    Args:
        place: this rank's group and number, and how to reach the fleet.
        terms: the matching settings.  The coordinator refuses a group whose settings differ.
        ending: returns whether this group is leaving, and so waits for no more groups.
        settings: the fleet's timeouts and ring settings.
        step: returns the step up to which this group's state is averaged with other groups.

    Attributes:
        fleet: runs the collectives with the other groups.
        server: serves this rank's state to joining groups.
        formation: lets the ranks of this group agree on values.
        fetched_bytes: the state fetched from other groups so far.  Whoever fetches adds to it.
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
        self._state_at_join = GroupState(step(), restarted=place.restarted)
        self._settled = False
        self.fetched_bytes = 0
        self._close_lock = threading.Lock()  # DiLoCo's background threads call close() too
        self._closed = False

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
            on_traffic=self._write_telemetry,
            group_state=self._group_state,
        )

        if place.ranks > 1:
            try:
                self.fleet.meet(self.formation.addresses(self.fleet.address))
            except PeerLostError:
                # Free the ports: this process may live on, and its next generation binds new ones.
                self.close()
                raise

    def enter(self, note: Callable[[str], None]) -> None:
        """Wait until the fleet admits this rank; ``note`` shows the user why that takes long.

        Raises:
            TimeoutError: there was no coordinator for ``join_timeout_s``.  If the place is not
                ``patient``, any wait of that length raises it.
            SessionError: the handshake has failed, which a restart would not cure.
            UsageError: the coordinator has refused this group, as for settings that don't match.
            RunEndedError: the other groups have finished the run.
            FleetLeftError: this group was removed or stopped while it waited.
        """
        try:
            self._wait_for_view(note)
        except AuthenticationError as error:
            # These two messages already say what to do.
            if "fleet.encrypt" in str(error) or "check-site" in str(error):
                raise SessionError(str(error)) from None
            raise SessionError(
                f"{error}; all groups of a fleet need the same FTRAIN_SECRET, fleet.run_id and "
                f"{self.place.size_rule}"
            ) from None
        if self.place.rank == 0:
            self.fleet.tell_of_absence(note)

    def settle(self) -> None:
        """Start serving the state, and tell the coordinator that this rank has the fleet's."""
        self.server.settle()
        self._settled = True
        self.fleet.report_state()

    def close(self, leave_s: float | None = None) -> None:
        """Disconnect.  Any thread may call this, and further calls do nothing.

        With ``leave_s``, first try for so many seconds to leave gracefully.  Otherwise the other
        groups see a failure.
        """
        with self._close_lock:
            if self._closed:
                return
            self._closed = True
            if leave_s is None:
                self.fleet.close()
            else:
                self.fleet.leave(leave_s)
            self.server.close()
            self._write_telemetry(*self.fleet.traffic())

    def _wait_for_view(self, note: Callable[[str], None]) -> None:
        """Wait until this rank is in a view, which is a membership that the coordinator has set."""
        timeout_s = self.place.join_timeout_s
        # Begin with a short wait, after which rank 0 tells the user what the group is waiting for.
        if self.place.patient:
            try:
                self.fleet.wait_for_view(min(_QUIET_S, timeout_s))
                return
            except TimeoutError as error:
                hint = f"; it is tried for {timeout_s:g} s (fleet.join_timeout_s)"
                access = self.fleet.access
                advice = coordinator_advice(self.place.coordinator, access, error.__cause__)
                if advice:
                    hint += f". {advice}"
                # The hint applies only if the coordinator can't be reached.
                if self.place.rank == 0:
                    note(f"{error}{hint if self.fleet.absent_s else ''}")

        while True:
            try:
                self.fleet.wait_for_view(timeout_s)
                return
            except TimeoutError:
                if self.fleet.absent_s >= timeout_s or not self.place.patient:
                    raise

    # ---- called by the fleet's thread on every tick

    def _group_state(self) -> GroupState:
        """Return which step this group has, so that the coordinator can find the newest state."""
        return GroupState(self._step(), trains=True) if self._settled else self._state_at_join

    def _write_telemetry(self, sent: int, received: int) -> None:
        """Publish the bytes of collectives, given here, plus those of state transfers."""
        self._page[Word.FLEET_OBSTACLE] = self._obstacle()
        self._page[Word.FLEET_SENT_BYTES] = sent + self.server.sent_bytes
        self._page[Word.FLEET_RECEIVED_BYTES] = received + self.fetched_bytes

    def _obstacle(self) -> FleetObstacle:
        """Return what the fleet lacks, if anything, so that the launcher can explain a wait."""
        # The fleet's thread may tick before its constructor has returned.
        fleet: Fleet | None = getattr(self, "fleet", None)
        if fleet is None or self._closed:
            return FleetObstacle.NONE
        if fleet.absent_s > _ABSENT_S:
            return FleetObstacle.NO_COORDINATOR
        return FleetObstacle.TOO_FEW if fleet.too_few else FleetObstacle.NONE
