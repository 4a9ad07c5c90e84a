"""The features of every job's coordinator.  A new feature is a module, and a line in this list."""

from ftrain.launch.coordinator.features.audits import Audits
from ftrain.launch.coordinator.features.awaited_checkpoints import AwaitedCheckpoints
from ftrain.launch.coordinator.features.bad_hosts import JobBadHosts
from ftrain.launch.coordinator.features.base import JobFeature
from ftrain.launch.coordinator.features.bucket_outage import BucketOutage
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.coordinator.features.checkpoint_rate import CheckpointRate
from ftrain.launch.coordinator.features.checkpoint_timer import CheckpointTimer
from ftrain.launch.coordinator.features.diagnosis import JobDiagnosis
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.launch.coordinator.features.failed_starts import FailedStartLog
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.coordinator.features.first_cause import FirstCause
from ftrain.launch.coordinator.features.grace import GraceCheck
from ftrain.launch.coordinator.features.handovers import Handovers
from ftrain.launch.coordinator.features.hardware import JobHardware
from ftrain.launch.coordinator.features.incidents import Incidents
from ftrain.launch.coordinator.features.lapses import JobLapses
from ftrain.launch.coordinator.features.launch_end import LaunchEnd
from ftrain.launch.coordinator.features.launch_start import LaunchStart
from ftrain.launch.coordinator.features.leadership import Leadership
from ftrain.launch.coordinator.features.lost_directories import LostDirectories
from ftrain.launch.coordinator.features.node_changes import NodeChanges
from ftrain.launch.coordinator.features.notice_deadline import NoticeDeadline
from ftrain.launch.coordinator.features.own_checkpoints import OwnCheckpoints
from ftrain.launch.coordinator.features.parity_coverage import ParityCoverage
from ftrain.launch.coordinator.features.progress import Progress
from ftrain.launch.coordinator.features.protection_costs import ProtectionCosts
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.rates import JobRates
from ftrain.launch.coordinator.features.records import RunRecords
from ftrain.launch.coordinator.features.rendezvous import Rendezvous
from ftrain.launch.coordinator.features.repair import ReplicaRepair
from ftrain.launch.coordinator.features.requested_saves import RequestedSaves
from ftrain.launch.coordinator.features.restart_obstacles import RestartObstacles
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.launch.coordinator.features.rewinds import RewindCheckpoints
from ftrain.launch.coordinator.features.run_choice import RunChoice
from ftrain.launch.coordinator.features.save_requests import SaveRequests
from ftrain.launch.coordinator.features.stalled_ranks import StalledRanks
from ftrain.launch.coordinator.features.stalls import Stalls
from ftrain.launch.coordinator.features.state_disk import StateDisk
from ftrain.launch.coordinator.features.time_limit import TimeLimit
from ftrain.launch.coordinator.features.upload_risk import UploadRisk
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.launch.coordinator.features.waits import JobWaits
from ftrain.launch.coordinator.features.watching import Watching
from ftrain.launch.coordinator.features.withdrawals import Withdrawals
from ftrain.launch.coordinator.features.write_checks import WriteChecks

# Each hook is called in this order, so it is also the order of the features' events.
FEATURES: tuple[type[JobFeature], ...] = (
    # These give the machine further inputs, before the others report on its state.
    JobRates,
    LostDirectories,
    SaveRequests,
    AwaitedCheckpoints,
    # A rewind's checkpoints are pinned before an upload hears of a new one.
    Publishing,
    RewindCheckpoints,
    Uploads,
    DirectUploads,
    WriteChecks,
    BucketOutage,
    UploadRisk,
    CheckpointTimer,
    RequestedSaves,
    # The start of a generation, and the save before a stop or a resize.
    Rendezvous,
    OwnCheckpoints,
    Handovers,
    # The cause of a failure and the end of a wait are shown before what follows from them.
    FirstCause,
    JobWaits,
    # The line of a resume needs the progress, and an incident's line follows its verdicts.
    Progress,
    JobDiagnosis,
    StalledRanks,
    ReplicaRepair,
    FailedStartLog,
    Incidents,
    JobHardware,
    JobBadHosts,
    # Advice follows the launch's first line.
    LaunchStart,
    RunChoice,
    GraceCheck,
    JobInterval,
    RunRecords,
    # The job's protection.  A lapse is a sign of trouble, which the failure rate counts.
    ParityCoverage,
    ProtectionCosts,
    NodeChanges,
    JobLapses,
    TimeLimit,
    NoticeDeadline,
    JobFailureRate,
    CheckpointRate,
    # What the nodes have found out about their state.
    Restores,
    Withdrawals,
    Audits,
    RestartObstacles,
    # The coordinator's own affairs.
    Stalls,
    StateDisk,
    Leadership,
    LaunchEnd,
)

# A job that is only watched has those that start the ranks and report.  All others stay idle.
WATCH_FEATURES: tuple[type[JobFeature], ...] = (
    Rendezvous,
    OwnCheckpoints,
    FirstCause,
    JobWaits,
    Progress,
    JobDiagnosis,
    StalledRanks,
    Incidents,
    JobHardware,
    Watching,
    LaunchStart,
    NodeChanges,
    Stalls,
    StateDisk,
    Leadership,
    LaunchEnd,
)
