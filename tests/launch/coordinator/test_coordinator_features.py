"""The rules of the coordinator's features, each with a stand-in for the job and its neighbours."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
from test_checkfree_plan import memory as pipeline_memory

from ftrain.comms.errors import FtrainError, IncompleteError, UsageError
from ftrain.comms.protocol.messages import (
    Formation,
    JoinRequest,
    NodeReport,
    NodeState,
    Notice,
    Phases,
    RestorePlan,
    StopRequest,
    StoreOpened,
    VersionId,
)
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.common.output.step_numbers import StepNumbers
from ftrain.launch.common.run_files.events import parse_event
from ftrain.launch.coordinator import admission
from ftrain.launch.coordinator.features import base, standard
from ftrain.launch.coordinator.features.audits import Audits
from ftrain.launch.coordinator.features.base import Features, JobFeature
from ftrain.launch.coordinator.features.checkpoint_timer import CheckpointTimer
from ftrain.launch.coordinator.features.failed_starts import FailedStartLog
from ftrain.launch.coordinator.features.first_cause import FirstCause
from ftrain.launch.coordinator.features.handovers import Handovers
from ftrain.launch.coordinator.features.incidents import Incidents
from ftrain.launch.coordinator.features.launch_end import LaunchEnd
from ftrain.launch.coordinator.features.launch_start import LaunchStart
from ftrain.launch.coordinator.features.leadership import Leadership
from ftrain.launch.coordinator.features.lost_directories import LostDirectories
from ftrain.launch.coordinator.features.progress import Progress
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.rendezvous import Rendezvous
from ftrain.launch.coordinator.features.repair import ReplicaRepair
from ftrain.launch.coordinator.features.restart_obstacles import RestartObstacles
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.launch.coordinator.features.save_requests import SaveRequests
from ftrain.launch.coordinator.features.state_disk import StateDisk
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.launch.coordinator.features.withdrawals import Withdrawals
from ftrain.launch.coordinator.own_steps import OwnSteps
from ftrain.launch.coordinator.state import RecoveryState
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.membership.effects import (
    EndJob,
    Form,
    Obstacle,
    PlanHandover,
    Publish,
)
from ftrain.recovery.protocol.membership.records import MembershipHard, OpenIncident
from ftrain.recovery.protocol.membership.roster import places_of
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.restore_policy import RestoreDecision

REPORT = NodeReport(0, 1, 1, 1, NodeState.RUNNING, 1, "127.0.0.1", "")
VERSION = VersionId(1, 20)
FRESH = RestorePlan("fresh")
FORMATION = Formation(1, places_of([REPORT]), "127.0.0.1", 1, FRESH, 0)


class Neighbours(dict):
    """Has a mock for any class of feature; iteration gives those in ``hooked``."""

    hooked = ()

    def __missing__(self, kind):
        self[kind] = mock.MagicMock(kind, checkpoints=mock.Mock(seed=7), policy=mock.Mock())
        self[kind].stopping, self[kind].copies = False, None
        return self[kind]

    def __iter__(self):
        return iter(self.hooked)


class Job:
    """A ``JobContext`` without a coordinator."""

    launch, term = "1", None

    def __init__(self, tmp_path, *settings):
        self.spec = mock.Mock(config=resolve(list(settings)), run_dir=str(tmp_path), local_world=1)
        self.spec.asks_for_help, self.spec.run_id = False, "run"
        self.machine = mock.Mock(hard=MembershipHard(), phase=Phase.RUNNING, members=(0,))
        self.machine.reports = self.machine.member_reports.return_value = (REPORT,)
        self.log = mock.Mock(summary=RunSummary().enter_launch("1", 0.0))
        self.log.steps = OwnSteps(StepNumbers())
        self.log.announce_last = mock.AsyncMock()
        self.state = mock.Mock(store=mock.Mock(directory=tmp_path))
        self.state.store.recovery = RecoveryState()
        self.directories = mock.Mock(emptied=[], end_text=mock.AsyncMock(return_value=""))
        self.directories.store.rescued = False
        self.features, self.tasks = Neighbours(), []
        self.send, self.schedule_batch, self.state_writes = mock.Mock(), mock.Mock(), mock.Mock()

    def input(self, call, *arguments):
        call(*arguments)

    def spawn(self, coroutine):
        self.tasks.append(asyncio.ensure_future(coroutine))
        return self.tasks[-1]

    def change(self, **fields):
        self.machine.hard = replace(self.machine.hard, **fields)

    def perform(self, feature, kind, effect):
        async def performed():
            feature.effects()[kind](effect)
            await asyncio.gather(*self.tasks)
            self.tasks.clear()

        asyncio.run(performed())

    @property
    def announced(self):
        return [call.args[0] for call in self.log.announce.call_args_list]


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


def notice(kind, text="", **data):
    return Notice(kind, text, data), parse_event({"kind": kind, "text": text, "data": data})


# ---- the list


def test_a_feature_is_built_once_and_may_need_a_later_one():
    class First(JobFeature):
        def __init__(self, job):
            self.second = job.features[Second]

    class Second(JobFeature):
        def messages(self):
            return {int: print}

    job = SimpleNamespace()
    job.features = Features(job, [First, Second])
    job.features.build()
    first, second = job.features
    assert (first.second, job.features.messages) == (second, {int: print})
    with pytest.raises(AssertionError, match="Audits is not in the list"):
        job.features[Audits]


def test_an_effect_has_one_handler(job):
    class Rival(Handovers):
        pass

    with pytest.raises(AssertionError, match="two features handle"):
        Features(job, [Handovers, Rival]).build()


def test_every_feature_is_listed_once_and_misspells_no_hook():
    package = base.__name__.rpartition(".")[0]
    defined = [one for one in JobFeature.__subclasses__() if one.__module__.startswith(package)]
    assert sorted((*standard.FEATURES, standard.Watching), key=str) == sorted(defined, key=str)
    assert len(set(standard.WATCH_FEATURES)) == len(standard.WATCH_FEATURES)
    hooks = {name for one in defined for name in vars(one) if name.startswith(("on_", "before_"))}
    hooks |= {name for one in defined for name in vars(one) if name.startswith(("after_", "amend"))}
    assert hooks <= set(vars(JobFeature))


@pytest.mark.parametrize(
    ("hook", "order"),
    [
        ("on_report", "Progress Incidents JobHardware Restores Withdrawals"),
        ("on_notice", "JobRates GraceCheck JobInterval Audits"),
        ("on_phase", "FirstCause JobWaits LaunchStart JobFailureRate"),
        ("after_input", "Incidents ParityCoverage"),
        ("after_batch", "SaveRequests ParityCoverage ProtectionCosts"),
        ("on_formation", "Incidents LaunchStart"),
        ("on_published", "RewindCheckpoints Uploads"),
        ("before_incident_record", "FirstCause ProtectionCosts"),
        ("before_end", "JobDiagnosis Incidents"),
        ("on_end", "FirstCause FailedStartLog Incidents ProtectionCosts JobLapses JobFailureRate"),
        ("run", "LostDirectories JobWaits NodeChanges JobLapses TimeLimit JobFailureRate"),
    ],
)
def test_the_order_of_events(hook, order):
    names = [one.__name__ for one in standard.FEATURES if hook in vars(one)]
    assert [name for name in names if name in order.split()] == order.split()


# ---- generations


def rendezvous(job, *hooked, decision=None):
    """The machine's answer to a request for generation 2; None if it gets none."""
    job.features.hooked = hooked
    job.features[Publishing].usable.return_value = [], ()
    job.features[Restores].decide.return_value = decision or RestoreDecision(FRESH)
    job.features[FailedStartLog].newest_cause = ""
    job.send.side_effect = lambda node, _: take(node, StoreOpened(2, 1234, ""))
    feature = Rendezvous(job)
    take = feature.messages()[StoreOpened]
    form = mock.Mock(epoch=2, places=FORMATION.places, reports=(REPORT,), restarts=0, regroup=False)
    form.continues.return_value, form.in_place = None, lambda formation: formation
    job.perform(feature, Form, form)
    job.features[Publishing].expect_fence().set.assert_called_once()  # or publications would hang
    return job.machine.formed.call_args and job.machine.formed.call_args.args[1]


def test_features_add_to_the_plan_and_the_formation(job):
    class Adds(JobFeature):
        def amend_plan(self, plan):
            return replace(plan, audits=False)

        async def amend_formation(self, formation):
            return replace(formation, script_steps=9)

    made = rendezvous(job, Adds(job))
    assert (made.restore.audits, made.script_steps, made.store_port) == (False, 9, 1234)
    job.features[Publishing].begin_fence.assert_awaited_once_with(2, None)
    assert job.log.write.call_args.args[0].formation == made


def test_an_obstacle_ends_the_job_before_a_fence_is_recorded(job):
    class Objects(JobFeature):
        def obstacle(self, places, plan):
            return "no"

    assert rendezvous(job, Objects(job)) == Obstacle("no", lasting=True)
    job.features[Publishing].begin_fence.assert_not_called()


@pytest.mark.parametrize(("error", "lasting"), [(FtrainError, False), (UsageError, True)])
def test_only_wrong_usage_is_a_lasting_obstacle(job, error, lasting):
    class Fails(JobFeature):
        async def amend_formation(self, formation):
            raise error("bad")

    assert rendezvous(job, Fails(job)) == Obstacle("bad", lasting=lasting)
    job.log.write.assert_not_called()


def test_no_generation_starts_after_a_directory_is_lost(job):
    job.features[LostDirectories].stopping = True
    assert rendezvous(job) is None


@pytest.mark.parametrize(("replayed", "until"), [(19, -1), (20, 20), (21, 21), (10**6, -1)])
def test_a_replayed_step_just_ahead_does_not_blame_the_restore(job, replayed, until):
    job.state.store.recovery = RecoveryState(replayed_step=replayed)
    assert Restores(job).amend_plan(RestorePlan("durable", VERSION)).replay_until == until


@pytest.mark.parametrize(
    ("incident", "is_known"),
    [(OpenIncident(1, 30), True), (OpenIncident(2, 40), False), (None, False)],
    ids=["open", "next", "closed"],
)
def test_a_new_coordinator_knows_the_stages_that_the_open_incident_has_rebuilt(
    tmp_path, incident, is_known
):
    job = Job(tmp_path, "recovery=checkfree")
    job.state.store = StateStore(tmp_path, mock.Mock(submit=lambda write: write()))
    job.state.observed.current.node_bytes = 0
    job.features[Progress].total_steps = 100
    job.change(incident=OpenIncident(1, 30))
    memory = pipeline_memory((1,))
    reports = tuple(replace(REPORT, node=n, held=tuple(held)) for n, held in memory.held.items())
    rebuild = Restores(job).decide(Form(2, memory.places, reports, 1, 30), [], ()).plan
    assert [stage.stage for stage in rebuild.stages] == [1]

    # A rank dies after the rebuilt stage's first snapshot, and then the coordinator does.
    restore = RestorePlan("memory", VersionId(2, 30))
    formation = replace(FORMATION, epoch=3, restore=restore, restarts=2)
    job.change(formation=formation, incident=incident)
    assert Restores(job).policy.rebuilds.take(restore) == (rebuild.stages if is_known else ())


def test_a_handover_is_recorded_before_the_machine_hears_of_it(job, tmp_path):
    handover, publishing = mock.Mock(version=VERSION), job.features[Publishing]
    publishing.usable.return_value = [], ()
    publishing.begin_handover.side_effect = lambda *_: job.machine.planned.assert_not_called()
    job.features[Restores].policy.decide_handover.return_value = handover, ()
    job.perform(Handovers(job), PlanHandover, mock.Mock(epoch=3))
    publishing.begin_handover.assert_awaited_once_with(3, handover)
    job.machine.planned.assert_called_once_with(3, handover)
    off = Job(tmp_path, "checkpoint=off")
    off.perform(Handovers(off), PlanHandover, mock.Mock(epoch=3))
    assert off.machine.planned.call_args.args[1].lasting


# ---- checkpoints


def test_a_publication_waits_for_the_fence_and_reports_its_failure(job):
    async def story():
        publishing = Publishing(job)
        publish = publishing.checkpoints.publisher.publish = mock.Mock()
        publish.side_effect = IncompleteError("a file is missing")
        recorded = publishing.expect_fence()
        task = publishing.effects()[Publish](mock.Mock(fence=1, version=VERSION))
        await asyncio.sleep(0.05)
        publish.assert_not_called()
        recorded.set()
        await task

    asyncio.run(story())
    job.machine.publish_failed.assert_called_once_with("a file is missing", True)
    job.machine.published.assert_not_called()


def test_all_requests_of_a_batch_get_one_checkpoint(job):
    saves = SaveRequests(job)
    for step in (31, 21):
        saves.on_notice(notice("save", step=step)[1], 0)
    saves.after_batch()
    saves.after_batch()
    job.change(snapshots=False)  # the ranks write it themselves
    saves.request(40)
    saves.after_batch()
    job.machine.request_step.assert_called_once_with(30)


def test_a_repeated_request_is_dropped_once_it_is_fulfilled(job):
    job.change(durable=VERSION)
    requests = [{"step": 21, "repeated": True}, {"step": 22, "repeated": True}, {"step": 21}]
    repeated = [SaveRequests(job).is_repeated(*notice("save", **data)) for data in requests]
    assert repeated == [True, False, False]


def test_the_timer_asks_by_steps_and_not_at_all_without_snapshots(tmp_path):
    job = Job(tmp_path, "checkpoint.every_steps=5")
    job.machine.request_flush.side_effect = InterruptedError
    with pytest.raises(InterruptedError):
        asyncio.run(CheckpointTimer(job).run())
    job.machine.request_flush.assert_called_once_with(5)
    asyncio.run(CheckpointTimer(Job(tmp_path, "snapshot=off")).run())


def test_a_withdrawal_is_stored_once_in_the_machines_queue(job):
    job.features[Restores] = Restores(job)
    withdrawals = Withdrawals(job)
    withdrawals.on_notice(notice("withdrawn", epoch=1, step=20)[1], 0)
    withdrawals.on_report(replace(REPORT, withdrawn=(VERSION,)))
    job.state_writes.call.assert_called_once()
    job.state_writes.call.call_args.args[0]()
    job.state.store.record.assert_called_once_with(withdrawn=[VERSION])


def test_a_rescue_directorys_generations_are_not_recorded_in_the_object_store(job):
    async def story():
        uploads = Uploads(job)
        uploads.copies = mock.AsyncMock()
        for job.directories.store.rescued in (False, True):
            uploads.begin_fences()
        await asyncio.gather(*job.tasks)
        uploads.copies.begin_fences.assert_awaited_once()

    asyncio.run(story())


def test_a_lost_directory_stops_the_job_once(job):
    job.directories.claims = SimpleNamespace(lost="it was deleted", rescue=None)
    lost = LostDirectories(job)
    lost.follow()
    lost.follow()
    job.machine.receive.assert_called_once_with(StopRequest("its directory is lost"))
    job.log.announce_warning.assert_called_once_with("it was deleted: stopping")
    job.log.events.close.assert_called_once()


# ---- messages


def test_a_full_disk_and_its_end_are_each_said_once(job):
    job.directories.claims.vanished = lambda: None
    disk = StateDisk(job)
    for problem in ("", "full", "full", "", ""):
        disk.after_store(problem)
    assert [call[0] for call in job.log.method_calls] == ["announce_warning", "announce"]


def test_only_corruption_on_a_known_node_counts_against_it(job):
    for outcome, node in (("equal", 1), ("corrupt", -1), ("corrupt", 1)):
        Audits(job).on_notice(notice("audit", outcome=outcome, step=5, node=node, epoch=2)[1], 0)
    assert job.log.show.call_count == 2
    job.machine.strike.assert_called_once_with(1, 2, "an audit found silent corruption in step 5")


def test_each_restart_obstacle_is_passed_on_once(job):
    first, other = notice("cannot_restart", "one"), notice("cannot_restart", "another")
    job.log.summary.add(first[1])
    assert [RestartObstacles(job).is_repeated(*one) for one in (first, other)] == [True, False]


def test_a_failed_start_is_logged_but_not_shown_if_the_job_has_ended(job):
    starts = FailedStartLog(job)
    for generation, then in enumerate((Phase.RECOVERING, Phase.FINISHED), 1):
        job.machine.phase = Phase.STARTING
        starts.before_input()
        job.change(counted_epoch=generation, last_cause="boom")
        job.machine.phase = then
        starts.after_input()
    assert (job.log.write.call_count, job.log.show.call_count) == (2, 1)


def test_the_first_step_is_logged_even_if_the_ranks_have_failed_since(job):
    job.machine.phase = Phase.STOPPING
    LaunchStart(job).on_phase()
    job.log.write.assert_not_called()
    stepped = replace(REPORT, phases=Phases(stepped_ns=1, began_step=20))
    job.machine.member_reports.return_value = (stepped,)
    LaunchStart(job).on_phase()
    assert job.log.write.call_args.args[0].first_step == 20


def test_only_the_first_generation_names_the_run_directory(job):
    for restarts in (0, 1):
        LaunchStart(job).on_formation(replace(FORMATION, restarts=restarts))
    assert ["run directory" in one.text for one in job.announced] == [True]


def test_an_incident_that_ends_with_the_job_is_logged(job):
    incidents = Incidents(job)
    incidents.on_end(EndJob(0, "done"))
    job.log.write.assert_not_called()
    job.change(incident=OpenIncident(1, 7, "rank 1 was killed"))
    job.features[standard.JobHardware].close_incident.return_value = ()
    incidents.on_end(EndJob(1, "failed"))
    event = job.log.write.call_args.args[0]
    assert event.text == "step 7: rank 1 was killed. No step completed since."
    assert event.restart_s < 60


@pytest.mark.parametrize(
    ("code", "lost", "swept", "exit_code"), [(75, "", 1, 75), (75, "gone", 1, 1), (1, "", 0, 1)]
)
def test_a_job_that_can_not_resume_does_not_ask_to_be_run_again(job, code, lost, swept, exit_code):
    job.directories.end_text.return_value = lost
    job.features[ReplicaRepair].note_on.return_value = ""
    job.features[FirstCause].newest_failures = {}
    job.perform(LaunchEnd(job), EndJob, EndJob(code, "stopped"))
    assert job.features[Publishing].last_sweep.await_count == swept
    kinds = [notice.kind for notice in job.announced[-2:]]
    assert kinds == (["summary", "error"] if exit_code == 1 else ["info", "summary"])
    assert job.log.announce_last.call_args.args[0].data == {"exit_code": exit_code}


def test_only_an_elected_coordinator_says_who_leads(job):
    job.spawn, job.agents = mock.Mock(), None
    Leadership(job).on_start()
    assert not job.announced
    job.term = mock.Mock()
    Leadership(job).on_start()
    assert (job.announced, job.spawn.call_count) == ([job.term.notice], 3)


def test_a_refused_host_leaves_no_trace(job):
    job.term = mock.Mock()
    with mock.patch.multiple(admission, leave_mark=mock.Mock(), HostRegistry=mock.DEFAULT) as made:
        made["HostRegistry"]().admit = mock.AsyncMock(return_value="another script")
        answer = asyncio.run(admission.Admission(job, job.spec).admit(JoinRequest(1, ()), None))
    assert answer.refused == "another script"
    job.term.joined.assert_not_called()
    assert not job.log.method_calls
