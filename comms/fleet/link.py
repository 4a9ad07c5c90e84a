"""The link thread: runs a peer's state machine, and keeps it connected to the coordinator.

"Link" here means this control connection, and not a link of the ring.  It carries no tensor data,
so operations go on while it is down.  The thread reconnects until the peer leaves the fleet, also
to another coordinator that has taken over.  A status that is lost meanwhile costs only time,
because the state machine sends its whole status again after each reconnection.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from ftrain.comms.driver import Driver
from ftrain.comms.errors import (
    AuthenticationError,
    FleetLeftError,
    FtrainError,
    PeerLostError,
    RemoteProtocolError,
)
from ftrain.comms.fleet.protocol.messages import FleetDirective, MeasureLink
from ftrain.comms.fleet.protocol.peer import FleetPeer
from ftrain.comms.fleet.protocol.plausible import fault_of_directive
from ftrain.comms.transport.channel import Channel, Identity, connect

# The pause between connection attempts doubles from the first value up to the second.
_RECONNECT_S_MIN = 0.02
_RECONNECT_S_MAX = 0.3
_CONNECT_S = 3.0  # to connect and authenticate, which takes four round trips
_LEADER_POLL_S = 0.2  # between checks of whether another coordinator has taken over


class OutageReporter:
    """Tells the user once that the coordinator is unreachable, and once that it is back.

    The link thread calls ``tell`` with the text.  An outage shorter than ``after_s`` is ignored.
    """

    def __init__(self, tell: Callable[[str], None], after_s: float) -> None:
        self._tell = tell
        self._after_s = after_s
        self._outage_reported = False

    def look(self, absent_s: float, why: str) -> None:
        """Report an outage's start or end.  Called every tick, with ``absent_s`` 0 if connected."""
        if not self._outage_reported and absent_s > self._after_s:
            self._outage_reported = True
            self._tell(
                f"the fleet's coordinator does not answer ({why}): until it does no replica group "
                "can come, and once one is lost the others stand still"
            )
        elif self._outage_reported and not absent_s:
            self._outage_reported = False
            self._tell("the fleet's coordinator answers again")


class FleetLink:
    """Runs a :class:`FleetPeer` and its connection to the coordinator, in an event loop's thread.

    Each ``Fleet`` owns one.  The state machine is not thread-safe, so other threads give it their
    inputs through :meth:`call`.  All callbacks run in the link thread.

    Args:
        identity, secret: authenticate this peer to the coordinator.
        find: returns the coordinator's current address, or raises FtrainError if there is none.
        perform: performs an effect of the machine, or a :class:`MeasureLink` request.
        on_tick: called every ``tick_s`` seconds, before the machine's own tick.
        refused: called if the link ends for good, because the coordinator rejects this process's
            first handshake or because the thread has failed.
        encrypt, from_inside: see :class:`Access`.
    """

    def __init__(
        self,
        machine: FleetPeer,
        identity: Identity,
        secret: bytes,
        *,
        find: Callable[[], Awaitable[str]],
        perform: Callable[[object], None],
        on_tick: Callable[[], None],
        refused: Callable[[FtrainError], None],
        tick_s: float,
        encrypt: bool = True,
        from_inside: Callable[[str], str] = lambda address: address,
    ) -> None:
        self.machine = machine
        self.error: FtrainError | None = None  # why there is no connection
        self.outage_reporter: OutageReporter | None = None
        self._last_connected_s = time.monotonic()  # or the start, before the first connection
        self._identity = identity
        self._secret = secret
        self._encrypt = encrypt
        self._from_inside = from_inside
        self._was_authenticated = False  # by any coordinator so far
        self._perform = perform
        self._find_coordinator = find
        self._on_tick = on_tick
        self._on_fatal_error = refused
        self._tick_s = tick_s

        self._channel: Channel | None = None  # None while disconnected
        self._loop = asyncio.new_event_loop()
        # A peer has no state to persist.
        self._driver: Driver[None] = Driver(machine, lambda _: None, self._send, perform)
        self._main_task: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="ftrain-fleet", daemon=True)

    # ------------------------------------------------------------------ for any thread

    @property
    def trouble(self) -> str:
        """The text of ``error``; empty if there is none."""
        return str(self.error or "")

    @property
    def absent_s(self) -> float:
        """The seconds for which the coordinator has been unreachable; 0 while connected."""
        return 0.0 if self._channel is not None else time.monotonic() - self._last_connected_s

    def start(self) -> None:
        """Start the link thread, which connects and asks the coordinator to admit this peer."""
        self._thread.start()

    def call(self, what: Callable[[], None]) -> None:
        """Have the link thread call ``what``, and then handle the machine's messages and effects.

        This returns at once, and does nothing if the thread has ended.
        """
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._call_and_pump, what)

    def say(self, message: object) -> None:
        """Send a message that bypasses the machine.  It is dropped if there is no connection."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._send, None, message)

    def cancel(self) -> None:
        """Make the link thread disconnect and end, without waiting for it."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._cancel_main_task)

    def stop(self) -> None:
        """End the link thread and wait for it.  Call this from another thread."""
        if self._thread.ident is None:  # it was never started
            self._loop.close()
            return
        self.cancel()
        self._thread.join()

    # ------------------------------------------------------------------ in the link thread

    def _call_and_pump(self, function: Callable[[], None]) -> None:
        try:
            function()
            self._driver.pump()
        except Exception as error:  # unreported, it would leave the callers waiting for ever
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._on_fatal_error(FleetLeftError(f"the fleet's thread failed: {error!r}"))

    def _cancel_main_task(self) -> None:
        if self._main_task is not None:
            self._main_task.cancel()

    def _run(self) -> None:
        """Run the event loop; this is the thread's main function."""
        try:
            self._main_task = self._loop.create_task(self._main())
            with suppress(asyncio.CancelledError):
                self._loop.run_until_complete(self._main_task)
        except Exception as error:  # unreported, it would leave the callers waiting for ever
            self._fail(error)
        finally:
            self._loop.close()

    async def _main(self) -> None:
        """Tick and stay connected until this peer has left the fleet, or the task is cancelled."""
        ticker = self._loop.create_task(self._tick_forever())
        try:
            await self._stay_connected()
        finally:
            ticker.cancel()
            with suppress(asyncio.CancelledError):
                await ticker
            if self._channel is not None:
                self._channel.close()

    async def _tick_forever(self) -> None:
        while True:
            await asyncio.sleep(self._tick_s)
            if self.outage_reporter is not None:
                with suppress(
                    Exception
                ):  # a notice that can't be delivered must not stop the ticks
                    self.outage_reporter.look(self.absent_s, self.trouble)
            self._call_and_pump(self._on_tick)
            self._call_and_pump(self._driver.tick)

    async def _stay_connected(self) -> None:
        """Connect to the current coordinator, and reconnect with backoff whenever that ends."""
        pause_s = _RECONNECT_S_MIN
        while not self.machine.over:
            try:
                await self._talk_until_replaced(await self._find_coordinator())
                pause_s = _RECONNECT_S_MIN
            except AuthenticationError as error:
                if not self._was_authenticated:
                    self._on_fatal_error(error)
                    return
                # These credentials have worked before, so keep trying.  Anyone on the network path,
                # or a new owner of the address, can send a refusal.
                self.error = error
            except FtrainError as error:  # the coordinator is probably being restarted
                self.error = error
            finally:
                if self._channel is not None:
                    # `absent_s` reads both fields from other threads, so the time is set first.
                    self._last_connected_s = time.monotonic()
                    self._channel = None
                    pause_s = _RECONNECT_S_MIN

            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _RECONNECT_S_MAX)

    async def _talk_until_replaced(self, address: str) -> None:
        """Talk to the coordinator at ``address``, and return once another one has taken over.

        That has to be polled, because a hung or dead host neither closes nor refuses a connection.
        Raises the connection's error if that ends first.
        """
        talking = self._loop.create_task(self._talk(address))
        try:
            while not talking.done() and not await self._is_replaced(address):
                await asyncio.wait((talking,), timeout=_LEADER_POLL_S)
        finally:
            talking.cancel()
            await asyncio.gather(talking, return_exceptions=True)
        if not talking.cancelled():
            talking.result()

    async def _talk(self, address: str) -> None:
        """Connect, send the machine's status, and receive directives until the connection fails."""
        channel = await connect(
            self._from_inside(address),
            self._identity,
            self._secret,
            timeout_s=_CONNECT_S,
            encrypt=self._encrypt,
        )
        self._was_authenticated = True
        async with channel:
            self._channel = channel
            self.error = None
            self.machine.connected()
            self._driver.pump()
            await self._receive_directives(channel)

    async def _receive_directives(self, channel: Channel) -> None:
        """Pass each valid directive to the machine; raises RemoteProtocolError for any other."""
        while True:
            message = await channel.receive()
            if isinstance(message, MeasureLink):  # measurements bypass the machine
                self._perform(message)
                continue
            if not isinstance(message, FleetDirective) or fault_of_directive(message):
                raise RemoteProtocolError("the coordinator said what it can't")
            self._driver.receive(message)

    async def _is_replaced(self, address: str) -> bool:
        """Whether the current coordinator is known to be somewhere other than ``address``."""
        try:
            return await self._find_coordinator() != address
        except FtrainError:  # no coordinator is known, so keep this one
            return False

    def _send(self, _destination: object, message: object) -> None:
        """Send to the coordinator, the only destination, or drop the message if disconnected."""
        if self._channel is not None:
            with suppress(PeerLostError):  # the receiving task gets the error too, and reconnects
                self._channel.post(message)
