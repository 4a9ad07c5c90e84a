"""Long rebuilds, reads and saves are shown, and are not cut short while they advance."""

import asyncio
import time
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest
from coordinated_job import DONE, STARTING, Job, running
from status_files import write_as_other_host

from ftrain.comms.host.process import pid_namespace
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import (
    Formation,
    NodePlace,
    Rebuild,
    RestorePlan,
    RoundId,
    StopRequest,
    Transfer,
    VersionId,
    WriteTask,
)
from ftrain.comms.protocol.waits import TransferMeter, Wait
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.agent import rescue
from ftrain.launch.agent.snapshots import NodeSnapshots
from ftrain.launch.agent.transfers import NodeTransfers
from ftrain.launch.cli.commands import main
from ftrain.launch.common.run_files.events import WaitData
from ftrain.launch.common.run_files.waits import WaitTracker, read_waits
from ftrain.recovery.protocol.membership.effects import Handover
from ftrain.recovery.protocol.membership.elastic import ElasticPolicy, ElasticSize
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.snapshot.protocol.messages import Flushed, FlushProgress, RebuildProgress
from ftrain.snapshot.protocol.rescue import RescueInventory, RescueResult

GB = 10**9
VERSION = VersionId(1, 7)


def transfer(kind, done=30, rate=2.5):
    return Transfer(kind, done * GB, 100 * GB, rate * GB)


def metered(counts):
    """What a meter says of 100 bytes, with one count each second."""
    meter = TransferMeter("read")
    return [meter.sample(done, 100, now_s) for now_s, done in enumerate(counts)]


def test_only_a_long_transfer_is_reported_and_its_rate_is_recent():
    assert not any(metered([0, 25, 50, 75, 100]) + metered([0, 0, 0, 0, 100]))
    assert metered([0, 10, 20, 100]) == [None, None, Transfer("read", 20, 100, 10), None]
    assert metered([0, 10, *[20] * 16])[-1] == Transfer("read", 20, 100, 0)
    assert metered([50, 60, 70, 0, 1, 2, 3])[-1] == Transfer("read", 3, 100, 1)  # a retry


def test_an_agent_reports_the_rebuild_and_then_the_sum_of_its_ranks():
    pages = [Counter({Word.RESTORE_TOTAL_BYTES: 50}) for _ in range(2)]
    group = SimpleNamespace(stepped=False, ranks=[SimpleNamespace(page=page) for page in pages])
    node = NodeTransfers()
    for now_s in range(9):
        node.rebuild = RebuildProgress(VERSION, 1, now_s, 100)
        found = node.sample(group, now_s)
    assert found == (Transfer("rebuild", 8, 100, 1),)
    node.rebuild, pages[0][Word.RESTORED_NS] = None, 1
    for now_s in range(10, 13):
        pages[1][Word.RESTORE_BYTES] += 2
        found = node.sample(group, now_s)
    assert found == (Transfer("read", 56, 100, 2),)
    assert node.sample(None, 14) == ()


def test_a_restore_shows_the_rebuild_and_then_the_slowest_reader():
    job = Job(nodes=3)
    job.say()
    epoch = job.form(7, rebuilds=(Rebuild(RoundId(1, 1), 5, 1),))
    job.say(epoch=epoch, state=STARTING, transfers=(transfer("read", rate=2),))
    events, clock = [], iter((0, 5))
    tracker = WaitTracker(events.append, lambda: next(clock))
    for one in (transfer("rebuild"), transfer("read", 60, 0)):
        job.say(1, transfers=(one,))
        tracker.update(job.machine.waits(1.0))
    assert [event.text.split("; ")[:2] for event in events] == [
        [
            "waiting for step 7 to be rebuilt from parity",
            "node 1: 30 GB of 100 GB at 2.5 GB/s, about 28 s left",
        ],
        [
            "waiting for the snapshot of step 7 to be read",
            "node 1: 60 GB of 100 GB, no recent progress",
        ],
    ]


@pytest.mark.parametrize("rebuilds", [(), (Rebuild(RoundId(1, 1), 5, 1),)])
def test_an_abandoned_rebuild_is_not_shown(rebuilds):
    job = Job()
    job.say()
    epoch = job.form(5, rebuilds=rebuilds)
    job.say(0, epoch=epoch, state=STARTING)
    job.say(1, epoch=epoch - bool(rebuilds), state=STARTING, transfers=(transfer("rebuild"),))
    (wait,) = job.machine.waits(1.0)
    assert (wait.what, wait.transfer) == ("the script's setup and first step on nodes 0, 1", None)


def test_an_agent_drops_a_late_report_of_an_abandoned_rebuild():
    machine = SimpleNamespace(report=SimpleNamespace(node=1))
    job = SimpleNamespace(config=resolve(["snapshot=off"]))
    callbacks = dict.fromkeys(("ranks_running", "on_boundaries", "on_change", "on_usage_error"))

    async def shown(plan):
        machine.formation = SimpleNamespace(restore=plan)
        snapshots = NodeSnapshots(job, machine, None, None, None, **callbacks)
        snapshots._from_manager(RebuildProgress(VERSION, 5, 10, 100))
        return snapshots.transfers.rebuild is not None

    rebuilt = RestorePlan("parity", VERSION, rebuilds=(Rebuild(RoundId(1, 1), 5, 1),))
    assert asyncio.run(shown(rebuilt))
    assert not asyncio.run(shown(RestorePlan("durable", VERSION)))


def test_a_write_is_shown_only_when_the_job_waits_for_it():
    job, _ = running(save_at_end=True)
    job.machine.request_flush()
    job.say(1, transfers=(transfer("write"),))
    assert not list(job.machine.waits(1.0))
    job.give(StopRequest("SIGTERM"))
    job.say(pausing=True, boundaries=(3,))
    job.say(state=DONE, stopped_at=3)
    (wait,) = job.machine.waits(1.0)
    assert (wait.name, wait.node, wait.transfer) == ("save", 1, transfer("write"))


def test_ten_minutes_on_128_nodes_make_few_events():
    events, now_s = [], 0
    tracker = WaitTracker(events.append, lambda: now_s)
    for now_s in range(600):
        left = dict.fromkeys(range(now_s // 5, 128), transfer("write", now_s // 6))
        tracker.update([Wait("save", f"{len(left)} nodes", routine=True).with_slowest(left)])
    times = [event.data.waited_s for event in events]
    assert (times[:3], times[-1] - times[-2]) == ([0, 5, 10], 30)
    assert len(times) < 35


def test_a_login_host_shows_a_transfer_until_its_report_is_old(tmp_path, capsys):
    def report(age_s, **writer):
        wait = WaitData(
            name="start",
            what="it",
            since_s=time.time() - 900,
            waited_s=900 - age_s,
            transfer=transfer("read"),
        )
        write_as_other_host(tmp_path / f"state/waits-{len(writer)}.json", [wait], age_s, **writer)

    (tmp_path / "state").mkdir()
    report(0, namespace=pid_namespace(), pid=99999999)  # of a dead process
    report(61)
    assert not read_waits(tmp_path)
    report(0)
    assert main(["status", str(tmp_path)]) == 0
    assert "30 GB of 100 GB at 2.5 GB/s, about 28 s left" in capsys.readouterr().out


@pytest.mark.parametrize(("rate", "phase"), [(1, Phase.STARTING), (0, Phase.STOPPING)])
def test_a_new_node_does_not_interrupt_a_restore_that_advances(rate, phase):
    job, policy = Job(), ElasticPolicy(nodes_min=1, last_call_ticks=3, timeout_ticks=40)
    job.machine = Membership(sizing=ElasticSize(policy, 2), nodes=2, hard=None, **job.options)
    job.say(0)
    job.tick(4)
    job.say(0, epoch=job.form(7), state=STARTING, transfers=(transfer("read", rate=rate),))
    for _ in range(20):
        job.say(0, 1)
        job.tick()
    assert job.machine.phase is phase


def rescued(folder, monkeypatch, *answers):
    """A rescue whose managers give these answers.  Each report of progress takes 400 s."""
    channels, now_s = [], 0.0

    async def connect(address, *_):
        messages = iter(answers[int(address)])

        async def receive():
            nonlocal now_s
            message = next(messages, None)
            now_s += 601 if message is None else 400 * isinstance(message, FlushProgress)
            for _ in range(3):  # a timeout that is due takes effect
                await asyncio.sleep(0)
            return message

        channels.append(mock.Mock(receive=receive, send=mock.AsyncMock(), finish=mock.AsyncMock()))
        return channels[-1]

    async def run():
        asyncio.get_running_loop().time = lambda: now_s
        return await rescue.Rescue(job, Job(nodes=9).reports[8], formation).run()

    places = tuple(NodePlace(node, 1, node, 1, "", str(node)) for node in range(len(answers)))
    formation = Formation(1, places, "", 1, RestorePlan("fresh"), 0)
    config = resolve([f"checkpoint.dir={folder}"])
    job = SimpleNamespace(config=config, run_id="run", secret="ab", run_dir=folder)
    plan = Handover(VERSION, tuple((place.node, WriteTask()) for place in places))
    monkeypatch.setattr(rescue, "connect", connect)
    monkeypatch.setattr(rescue, "Publisher", mock.Mock())
    monkeypatch.setattr(rescue.Rescue, "_plan", lambda *_: plan)
    return asyncio.run(run()), channels[0].post.call_count


def test_a_rescue_ends_only_without_progress(tmp_path, monkeypatch, capsys):
    progress = [FlushProgress(done * GB, 100 * GB) for done in range(5)]
    held, written = RescueInventory((), (), ()), Flushed(VERSION, VERSION, 1, ())
    result, relayed = rescued(tmp_path, monkeypatch, [held, written], [held, *progress, written])
    assert (result.saved, relayed) == (True, 5)
    assert "GB of 100 GB at 2.5 MB/s" in capsys.readouterr().err
    assert rescued(tmp_path, monkeypatch, [*progress, result])[0] == result  # it only waits
    stalled = RescueResult(False, "nothing was saved: no progress for 600 s")
    assert rescued(tmp_path, monkeypatch, [held, *progress])[0] == stalled
