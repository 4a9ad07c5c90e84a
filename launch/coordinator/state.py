"""Lists the files in the run directory's ``state/``, with the type and the rules of each.

``StateStore`` (``state_store.py``) reads and writes all of them.  To store something new, add a
:class:`StateFile` here.  Give new fields a default, so that the files of earlier releases load.

Most files only have to survive the coordinator's process, because a host that loses power also
loses its agents and ranks.  Files that later launches depend on are synced to the disk.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.protocol.upload_risk import Machines
from ftrain.comms.protocol.messages import RestartCheck, Skip, StageRebuild, VersionId
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.reporting.incidents import IncidentRecord, ResumeRecord
from ftrain.recovery.protocol.failure_history import FailureHistory
from ftrain.recovery.protocol.membership.records import MembershipHard, StepDown
from ftrain.recovery.protocol.membership.replay import Rewind
from ftrain.recovery.protocol.repair import RepairState


@dataclass(frozen=True)
class StateFile[Value]:
    """Describes one JSON file of the coordinator's state."""

    # The file's name, and the type that its content is validated against.
    name: str
    value_type: type[Value]

    # A synced file survives a power cut.  Any other may be stale or damaged after one.
    synced: bool = False

    # By default, a file that is unreadable or damaged counts as missing.  With a message, it ends
    # the launch instead.  The message is formatted with `path` and `error`.
    unreadable_message: str = ""
    damaged_message: str = ""


@dataclass(frozen=True, slots=True)
class RecoveryState:
    """Holds the facts that a restore depends on, but that the checkpoint files don't show.

    These are the *withdrawn* snapshots, which must not be restored, the last published checkpoint,
    and the batches and steps that the job has skipped or repeated after bad numbers.
    """

    # These snapshots were captured wrongly, although their digests match.
    withdrawn: frozenset[VersionId] = frozenset()
    # The last published checkpoint is remembered, so that a launch notices when it is missing.
    published: VersionKey | None = None

    # These are the batches that the job skips, and the times that it went back after bad numbers.
    skips: frozenset[Skip] = frozenset()
    rewinds: tuple[Rewind, ...] = ()
    # This is the newest replayed step.  If it ended a launch, the next launch meets it again.
    replayed_step: int = -1

    def updated(
        self,
        *,
        withdrawn: Collection[VersionId] = (),
        published: VersionKey | None = None,
        skips: Collection[Skip] | None = None,
        rewinds: tuple[Rewind, ...] | None = None,
        replayed_step: int = -1,
    ) -> RecoveryState:
        """Returns a copy of this state, changed by the arguments.

        ``withdrawn`` is added to the set of snapshots that must not be restored. Each other
        argument replaces the field of the same name; its default value leaves that field unchanged.
        """
        return RecoveryState(
            withdrawn=self.withdrawn.union(withdrawn),
            published=published or self.published,
            skips=self.skips if skips is None else frozenset(skips),
            rewinds=self.rewinds if rewinds is None else rewinds,
            replayed_step=self.replayed_step if replayed_step < 0 else replayed_step,
        )


@dataclass(frozen=True, slots=True)
class WaitingRecord:
    """Holds the log entry for a restart until ``nodes`` have reported their restart checks.

    A restart check tests whether the restored ranks continue exactly as the earlier ranks did. The
    entry is ``record`` for a restart after a failure, and ``resume`` for any other restart.
    """

    launch: str
    # Exactly one of `record` and `resume` is set.
    record: IncidentRecord | None
    nodes: frozenset[int]
    resume: ResumeRecord | None = None
    # This is the check of an earlier restart, if the restored state comes from that restart.
    earlier: RestartCheck | None = None

    @property
    def epoch(self) -> int:
        """Returns the number of the generation that the restart began.

        The result is 0 if neither ``record`` nor ``resume`` is set.
        """
        record = self.record or self.resume
        return record.new_epoch if record else 0


# The highest generation number that was granted must never be lost: granted twice, it would let two
# groups of ranks write checkpoints.  So it has a file of its own, which is not JSON.  That file is
# overwritten in place and synced, which takes 0.1 ms, a tenth of the time of a synced rename.
GENERATION_FILE = "epoch"

# The rest of the membership machine's state is not synced, so damage is expected after a power cut.
MEMBERSHIP = StateFile(
    "coordinator.json",
    MembershipHard,
    unreadable_message=(
        "{path} can't be read as the coordinator's state ({error}): use another run directory"
    ),
)

# Without this file, a launch could restore a checkpoint that is known to be wrong.
_RECOVERY_MESSAGE = (
    "{path} can't be read ({error}). It lists the checkpoints that must not be restored: restore"
    " the file, or delete it to rebuild the list from events.jsonl"
)
RECOVERY = StateFile(
    "recovery.json",
    RecoveryState,
    synced=True,
    unreadable_message=_RECOVERY_MESSAGE,
    damaged_message=_RECOVERY_MESSAGE,
)

# This holds the lower memory level after a shortage.  The user deletes it to try the full level.
STEP_DOWN = StateFile("memory.json", StepDown, synced=True)

# No decision reads the event log, which drops old events.  This holds what decisions need of them.
OBSERVATIONS = StateFile("observations.json", Observations)

# These two set the intervals of snapshots, checkpoints and uploads, also in later launches.
FAILURE_HISTORY = StateFile("failure_history.json", FailureHistory)
MACHINES = StateFile("machines.json", Machines)

# These three let the next coordinator of the same launch finish what this one has begun.
WAITING_RECORD = StateFile("incident.json", WaitingRecord)
REPLICA_REPAIR = StateFile("replicas.json", RepairState)
STAGE_REBUILDS = StateFile("stage_rebuilds.json", dict[int, tuple[StageRebuild, ...]])
