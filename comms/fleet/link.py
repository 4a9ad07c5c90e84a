"""A peer's machine and its connection to the coordinator, in a thread of their own."""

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

_RECONNECT_S_MIN, _RECONNECT_S_MAX = 0.02, 0.3
_CONNECT_S = 3.0  # for four round trips
_LOOK_S = 0.2  # whether another one coordinates


class OutageReporter:
    """Reports once that the coordinator is unreachable for ``after_s``, and once it is back."""

    def __init__(self, tell: Callable[[str], None], after_s: float) -> None:
        self._tell, self._after_s = tell, after_s
        self._told = False

    def look(self, absent_s: float, why: str) -> None:
        """Report a change, given how long the coordinator has been unreachable and why."""
        if not self._told and absent_s > self._after_s:
            self._told = True
            self._tell(
                f"the fleet's coordinator does not answer ({why}): until it does no replica group "
                "can come, and once one is lost the others stand still"
            )
        elif self._told and not absent_s:
            self._told = False
            self._tell("the fleet's coordinator answers again")


class FleetLink:
    """Runs a :class:`FleetPeer` in one thread, which also calls ``perform`` and ``on_tick``.

    ``find`` returns the coordinator's current address.  ``refused`` is called when the coordinator
    does not admit this process at all.  ``encrypt`` and ``from_inside``: see :class:`Access`.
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
        self._connected_s = time.monotonic()  # when there last was one
        self._identity, self._secret = identity, secret
        self._encrypt = encrypt
        self._from_inside = from_inside
        self._was_admitted = False
        self._perform = perform
        self._find, self._on_tick, self._refused = find, on_tick, refused
        self._tick_s = tick_s
        self._channel: Channel | None = None
        self._loop = asyncio.new_event_loop()
        self._driver: Driver[None] = Driver(machine, lambda _: None, self._send, perform)
        self._main: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="ftrain-fleet", daemon=True)

    @property
    def trouble(self) -> str:
        """Why there is no connection, in words."""
        return str(self.error or "")

    @property
    def absent_s(self) -> float:
        """For how long there has been no coordinator."""
        return 0.0 if self._channel is not None else time.monotonic() - self._connected_s

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def call(self, what: Callable[[], None]) -> None:
        """Call something in the thread, and do what the machine wants after it."""
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._call, what)

    def say(self, message: object) -> None:
        """Tell the coordinator something, once, if there is a connection to it."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._send, None, message)

    def cancel(self) -> None:
        """Stop talking to the coordinator; thread-safe."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._cancel)

    def stop(self) -> None:
        """End the thread, from any other, if it has begun."""
        if self._thread.ident is None:
            self._loop.close()
            return
        self.cancel()
        self._thread.join()

    def _call(self, what: Callable[[], None]) -> None:
        try:
            what()
            self._driver.pump()
        except Exception as error:  # nobody may wait for this thread for ever
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._refused(FleetLeftError(f"the fleet's thread failed: {error!r}"))

    def _cancel(self) -> None:
        if self._main is not None:
            self._main.cancel()

    def _run(self) -> None:
        try:
            self._main = self._loop.create_task(self._serve())
            with suppress(asyncio.CancelledError):
                self._loop.run_until_complete(self._main)
        except Exception as error:  # as above
            self._fail(error)
        finally:
            self._loop.close()

    async def _serve(self) -> None:
        ticks = self._loop.create_task(self._tick())
        try:
            await self._stay_connected()
        finally:
            ticks.cancel()
            with suppress(asyncio.CancelledError):
                await ticks
            if self._channel is not None:
                self._channel.close()

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(self._tick_s)
            if self.outage_reporter is not None:
                with suppress(Exception):  # there may be nobody to hear it
                    self.outage_reporter.look(self.absent_s, self.trouble)
            self._call(self._on_tick)
            self._call(self._driver.tick)

    async def _stay_connected(self) -> None:
        pause_s = _RECONNECT_S_MIN
        while not self.machine.over:
            try:
                await self._talk_until_moved(await self._find())
                pause_s = _RECONNECT_S_MIN
            except AuthenticationError as error:
                if not self._was_admitted:
                    self._refused(error)
                    return
                # Anyone on the path, or a new owner of the address, can send a refusal.
                self.error = error
            except FtrainError as error:  # it is being started again
                self.error = error
            finally:
                if self._channel is not None:
                    self._channel, self._connected_s = None, time.monotonic()
                    pause_s = _RECONNECT_S_MIN
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _RECONNECT_S_MAX)

    async def _talk_until_moved(self, address: str) -> None:
        """Talk until the coordinator moves: a hung or dead host closes and refuses nothing."""
        talk = self._loop.create_task(self._talk(address))
        try:
            while not talk.done() and not await self._has_moved(address):
                await asyncio.wait((talk,), timeout=_LOOK_S)
        finally:
            talk.cancel()
            await asyncio.gather(talk, return_exceptions=True)
        if not talk.cancelled():
            talk.result()

    async def _talk(self, address: str) -> None:
        channel = await connect(
            self._from_inside(address),
            self._identity,
            self._secret,
            timeout_s=_CONNECT_S,
            encrypt=self._encrypt,
        )
        self._was_admitted = True
        async with channel:
            self._channel, self.error = channel, None
            self.machine.connected()
            self._driver.pump()
            await self._listen(channel)

    async def _listen(self, channel: Channel) -> None:
        while True:
            message = await channel.receive()
            if isinstance(message, MeasureLink):
                self._perform(message)
                continue
            if not isinstance(message, FleetDirective) or fault_of_directive(message):
                raise RemoteProtocolError("the coordinator said what it can't")
            self._driver.receive(message)

    async def _has_moved(self, address: str) -> bool:
        try:
            return await self._find() != address
        except FtrainError:  # it is not known: this one is as good as any
            return False

    def _send(self, _: object, message: object) -> None:
        if self._channel is not None:
            with suppress(PeerLostError):
                self._channel.post(message)
