"""Every error ftrain raises on purpose.

::

    FtrainError                    exit code 1; one plain sentence: what, where, what to do
     ├─ UsageError (ValueError)    2   the command line or the call is wrong
     │   ├─ ConfigError            2   a configuration key or value is wrong
     │   ├─ SessionError           2   the training script uses Session wrongly
     │   ├─ ResizeError            2   the script can't train at an elastic job's new size
     │   └─ RestartDiffersError    2   a restart is not exact, and recovery.check is stop
     ├─ StartedOverError           1   a restarted script would overwrite its own checkpoints
     ├─ RunDirectoryError (OSError) 2  the run directory is unusable, locked or another run's
     ├─ MemoryShortError (MemoryError) 2  the snapshot slots do not fit
     │   └─ NoSnapshotsError       2   so the launcher restarts the ranks without snapshots
     ├─ ProtocolError              1   a message breaks the protocol
     │   ├─ LocalProtocolError         our own fault: a bug in ftrain
     │   └─ RemoteProtocolError        the peer's fault: garbage, too large, stale
     ├─ AuthenticationError (PermissionError)  2  the job secret does not match
     ├─ PeerLostError (ConnectionError)  1   a peer went away or never answered
     │   ├─ PeerGarbledError          what a peer sent breaks the protocol
     │   ├─ TlsMismatchError          what answers there does not speak TLS 1.3
     │   ├─ FleetChangedError         an operation was undone because members came or went
     │   └─ FleetLeftError            this process belongs to the fleet no more
     ├─ StateError (ValueError)    2   training state can't be captured or does not fit
     │   ├─ LaunchRefusedError     2   the user has to say whether a saved run is to be continued
     │   ├─ RestoreLimitError      2   it is this script's, but can't be loaded into this layout
     │   ├─ DivergedError          2   the local and the uploaded checkpoints are of two histories
     │   └─ RestoreError           1   a snapshot or checkpoint can't be restored
     ├─ RestoreCheckError          1   a live tensor does not hold what a restore wrote to it
     ├─ SuspectError (ArithmeticError) 1 the loss went bad soon after a restore
     ├─ CorruptionError (ValueError) 1 bytes do not match their digest
     │   └─ IncompleteError        1   a checkpoint's files do not hold all of the state
     ├─ LeadershipLostError        1   another coordinator leads, or may by now
     └─ ObjectStoreError (OSError) 1   the object store, or the coordinator's, did not do its part
         ├─ StoreUnreachableError  1   nobody answers there, or only that it can't now
         ├─ StoreRefusedError      2   wrong credentials, or not allowed
         ├─ StoreMissingError      2   there is no such bucket
         ├─ PrefixOwnedError       2   another job owns checkpoint.remote
         │   └─ PrefixLostError    2   ... and has taken it over from this one
         └─ StoreFullError         1   no space, or the quota is used up

A message says what is wrong, where, and what to do, in one sentence that a user can act on.
"""

from __future__ import annotations

import re


class FtrainError(Exception):
    """Root of all deliberate errors; ``exit_code`` is what the command line returns."""

    exit_code: int = 1


class UsageError(FtrainError, ValueError):
    """The command line, or a call of the public API, is wrong."""

    exit_code = 2


class ConfigError(UsageError):
    """A configuration key or value is wrong."""


class SessionError(UsageError):
    """The training script uses :class:`ftrain.Session` wrongly."""


class ResizeError(UsageError):
    """A resize has damaged the training, so the elastic job returns to its last size."""


class RestartDiffersError(UsageError):
    """A repeated step differs from its first run, and ``recovery.check`` is ``stop``."""


class NewStartError(FtrainError):
    """A rank asks the launcher to run the script again.  The script never sees it."""

    def __init__(self, text: str, request: object = None) -> None:
        super().__init__(text)
        self.request = request  # a StartRequest, if the next start needs one


class StartedOverError(FtrainError):
    """A restarted script has not resumed, and would overwrite its own checkpoints."""


class RunDirectoryError(FtrainError, OSError):
    """The run directory can't be used: read-only, locked, or of another run."""

    exit_code = 2

    def __str__(self) -> str:
        """Paths as the user knows them, without the detour through a job's claim."""
        return re.sub(r"/[^/\s]+\.claim/\.\.", "", super().__str__())


class MemoryShortError(FtrainError, MemoryError):
    """The snapshots do not fit into the available memory."""

    exit_code = 2


class NoSnapshotsError(MemoryShortError):
    """A rank's snapshot does not fit: ``ftrain launch`` restarts the ranks without snapshots."""


class ProtocolError(FtrainError):
    """A message breaks the protocol."""


class LocalProtocolError(ProtocolError):
    """This process tried to do what the protocol forbids: a bug in ftrain."""


class RemoteProtocolError(ProtocolError):
    """The peer sent something that the protocol forbids."""


class AuthenticationError(FtrainError, PermissionError):
    """The peer does not hold the job secret, or belongs to another run."""

    exit_code = 2


class PeerLostError(FtrainError, ConnectionError):
    """A peer closed the connection, or never answered.

    ``node``: its number, if it has one. ``reached``: there was a connection.
    """

    def __init__(self, *args: object, node: int = -1, reached: bool = True) -> None:
        super().__init__(*args)
        self.node = node
        self.reached = reached


class TlsMismatchError(PeerLostError):
    """A port is open, but answers without TLS 1.3.  Anyone on the path can send such an answer."""


class PeerGarbledError(PeerLostError, RemoteProtocolError):
    """A neighbour, ``node``, sent what breaks the protocol, so the link to it is of no use."""


class FleetChangedError(PeerLostError):
    """A fleet operation was aborted on all members because a member was lost.  It is not retried:
    its sizes depend on the number of members, or the caller asked for no retry.
    """


class FleetLeftError(PeerLostError):
    """This process is no longer in the fleet: it left, or the coordinator removed it."""


class RunEndedError(FtrainError):
    """The other replica groups have made the run's last step: there is nothing left to do."""


class StateError(FtrainError, ValueError):
    """Training state that can't be captured, or does not fit what is restored."""

    exit_code = 2


class LaunchRefusedError(StateError):
    """The launch neither continues a saved run nor leaves it.  The message has both commands."""


class RestoreLimitError(StateError):
    """The saved state may well be this script's, but ftrain can't load it into this layout.

    The work is not lost, so the message never suggests another model or a new run.
    """


class DivergedError(StateError):
    """The checkpoint directory and ``checkpoint.remote`` were continued by different jobs."""


class RestoreError(StateError):
    """A snapshot or checkpoint is damaged or incomplete; an older one may still be restorable."""

    exit_code = 1


class RestoreCheckError(FtrainError):
    """A live tensor does not hold what a restore wrote to it.  The saved state is not at fault."""


class SuspectError(FtrainError, ArithmeticError):
    """The loss is not finite soon after a restore, so the restored state is suspect.

    ``step``: the step at which that was seen.
    """

    def __init__(self, text: str, step: int) -> None:
        super().__init__(text)
        self.step = step


class NumericsError(FtrainError, ArithmeticError):
    """Training has produced a state from which it must not continue.

    ``kind``: a ``FailureKind``.  ``step``: the step that failed, from 0.  ``origin``: the bad
    values arose on this rank, and did not come from a peer.
    """

    def __init__(self, text: str, kind: str, step: int, *, origin: bool = False) -> None:
        super().__init__(text)
        self.kind, self.step, self.origin = kind, step, origin


class SkipError(FtrainError):
    """A skip can't leave out the batch of a loop that fetches its own."""


class CorruptionError(FtrainError, ValueError):
    """Bytes do not match their digest."""


class IncompleteError(CorruptionError):
    """The files that were written for a checkpoint do not hold all of the state."""


class LeadershipLostError(FtrainError):
    """This coordinator leads no more: what it says or stores counts for nothing."""


class ObjectStoreError(FtrainError, OSError):
    """A request to an object store or to the coordinator's store failed.

    ``transient``: whether a retry may help.
    """

    transient: bool = True


class StoreUnreachableError(ObjectStoreError):
    """Nobody answers at the store's address, not in time, or only that it can't serve now."""


class StoreRefusedError(ObjectStoreError):
    """The store does not know the credentials, or they do not allow what was asked."""

    exit_code = 2
    transient = False


class StoreMissingError(ObjectStoreError):
    """There is no such bucket."""

    exit_code = 2
    transient = False


class PrefixOwnedError(ObjectStoreError):
    """Another job owns ``checkpoint.remote``."""

    exit_code = 2
    transient = False


class PrefixLostError(PrefixOwnedError):
    """Another job has taken ``checkpoint.remote`` over from this one."""


class StoreFullError(ObjectStoreError):
    """The store has no space left, or the quota is used up."""

    transient = False
