"""Executes a state machine's :class:`Ready`: persist, then send, then perform its effects."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.ready import Address, Machine, Ready


class Driver[HardT]:
    """Runs one machine: after every input persist, send, perform, in that order, until all is done.

    Synchronous, and used from one thread only.  The machine's own inputs (answers to effects) are
    called on the machine, followed by :meth:`pump`; that is allowed inside ``perform`` as well.
    ``persist`` returns when the state is on stable storage; when it raises, nothing is sent and the
    process should end, because what the machine believes was never stored.
    """

    def __init__(
        self,
        machine: Machine[HardT],
        persist: Callable[[HardT], None],
        send: Callable[[Address, object], None],
        perform: Callable[[object], None],
    ) -> None:
        self._machine = machine
        self._persist = persist
        self._send = send
        self._perform = perform
        self._pumping = False

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._machine.tick()
        self.pump()

    def receive(self, message: object) -> None:
        """A message has arrived."""
        self._machine.receive(message)
        self.pump()

    def pump(self) -> None:
        """Do everything that is ready; called from within (an answer at once) it just returns."""
        if self._pumping:
            return  # the loop below goes round once more
        self._pumping = True
        try:
            while ready := self._machine.ready():
                if ready.hard_state is not None:
                    self._persist(ready.hard_state)
                self._release(ready)
        finally:
            self._pumping = False

    def _release(self, ready: Ready[HardT]) -> None:
        for address, message in ready.messages:
            self._send(address, message)
        for effect in ready.effects:
            self._perform(effect)


class BackgroundDriver[HardT](Driver[HardT]):
    """A driver in an event loop, whose ``persist`` runs in the thread of :attr:`queue`.

    While that blocks, the machine takes inputs, but its messages and effects are held back in
    order.  Of several waiting states only the newest is stored.  If ``persist`` raises,
    ``on_error`` gets the exception and nothing is ever sent again.
    """

    def __init__(
        self,
        machine: Machine[HardT],
        persist: Callable[[HardT], None],
        send: Callable[[Address, object], None],
        perform: Callable[[object], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        super().__init__(machine, persist, send, perform)
        self.queue = FileQueue("ftrain-persist")
        self.blocked = False  # output is held back
        self._on_error = on_error
        self._waiting: list[Ready[HardT]] = []
        self._stored: list[Ready[HardT]] = []

    def tick(self) -> None:
        """Time stands still while blocked: peers must not time out on orders they never got."""
        if not self.blocked:
            super().tick()

    def pump(self) -> None:
        """Do everything that is ready and does not wait for the storage."""
        if self._pumping:
            return
        self._pumping = True
        try:
            while True:
                while ready := self._machine.ready():
                    self._waiting.append(ready)
                if self._stored:
                    self._release(self._stored.pop(0))
                elif self._waiting and not self.blocked:
                    self._store_waiting()
                else:
                    return
        finally:
            self._pumping = False

    def _store_waiting(self) -> None:
        batch, self._waiting = self._waiting, []
        states = [ready.hard_state for ready in batch if ready.hard_state is not None]
        if states:
            self.blocked = True
            self.queue.call(partial(self._try_persist, states[-1]), partial(self._persisted, batch))
        else:
            self._stored += batch

    def _try_persist(self, state: HardT) -> Exception | None:
        try:
            self._persist(state)
        except Exception as error:  # handed to the event loop
            return error
        return None

    def _persisted(self, batch: list[Ready[HardT]], error: Exception | None) -> None:
        if error is not None:
            self._on_error(error)
            return
        self.blocked = False
        self._stored += batch
        self.pump()
