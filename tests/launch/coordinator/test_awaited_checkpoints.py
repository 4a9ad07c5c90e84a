"""A checkpoint of one particular snapshot, with the real membership machine."""

import asyncio
from unittest import mock

import pytest
from coordinated_job import running
from test_coordinator_features import Job

from ftrain.comms.protocol.messages import Order, StopRequest, VersionId
from ftrain.launch.common.checkpoints.save_messages import AwaitedAnswer
from ftrain.launch.common.run_files.events import SaveData, SaveEvent
from ftrain.launch.coordinator.features.awaited_checkpoints import AwaitedCheckpoints
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.recovery.protocol.membership.effects import EndJob


class Awaiting:
    """Two nodes whose ranks await a checkpoint of step 20, and have trained on to step 25."""

    def __init__(self, folder, *, writes_older=False):
        self.nodes, self.epoch = running(grace_ticks=1000)
        if writes_older:
            self.nodes.machine.checkpoint_due()
        self.snapshot = VersionId(self.epoch, 20)
        self.nodes.say(step=25, step_max=25, kept_min=20, kept_max=20, committed=self.snapshot)
        self.job = Job(folder)
        self.job.machine = self.nodes.machine
        self.feature = AwaitedCheckpoints(self.job)

    def ask(self, node=0, step=20):
        self.feature.on_notice(SaveEvent(data=SaveData(step=step + 1, epoch=self.epoch)), node)
        self.nodes.take()

    def answers(self, elapsed_s=0.0):
        self.job.send.reset_mock()
        self.feature.look(elapsed_s)
        return [call.args for call in self.job.send.call_args_list]

    def write(self):
        order = self.nodes.directives[0]
        self.nodes.say(flush=order.flush, fence=order.fence, prepared=(order.flush,))
        self.nodes.machine.published(order.fence, order.flush)
        self.nodes.take()
        return order.flush

    def refuse(self):
        order = self.nodes.directives[0]
        self.nodes.say(flush=order.flush, fence=order.fence, refused="503", write_failed=True)
        self.nodes.tick()

    def stop(self, step):
        self.nodes.give(StopRequest("a notice"))
        self.nodes.say(pausing=True, step_max=step, boundaries=(step,))


def to_both(step, *, saved):
    return [(node, AwaitedAnswer(step, saved)) for node in range(2)]


def test_the_ranks_hear_of_the_checkpoint_once_it_is_published(tmp_path):
    ranks = Awaiting(tmp_path)
    ranks.ask()
    assert ranks.answers(elapsed_s=1000) == []  # however long the upload takes
    assert ranks.write() == ranks.snapshot
    assert ranks.answers() == to_both(20, saved=True)
    assert ranks.answers() == []
    ranks.ask(node=1)
    ranks.job.send.assert_called_with(1, AwaitedAnswer(20, saved=True))
    assert ranks.nodes.order is Order.RUN


def test_a_new_coordinator_repeats_the_answer(tmp_path):
    ranks = Awaiting(tmp_path)
    ranks.ask()
    ranks.write()
    AwaitedCheckpoints(ranks.job).on_agent(1)
    ranks.job.send.assert_called_once_with(1, AwaitedAnswer(20, saved=True))


def test_snapshots_go_on_if_the_store_keeps_failing(tmp_path):
    ranks = Awaiting(tmp_path)
    ranks.ask()
    for _ in range(100):
        ranks.refuse()
    assert ranks.answers() == to_both(20, saved=False)


def test_snapshots_go_on_if_a_rank_got_no_slot(tmp_path):
    ranks = Awaiting(tmp_path)
    ranks.ask(step=24)
    assert ranks.answers(elapsed_s=1000) == []  # rank 0 still writes the trainer's checkpoint
    ranks.nodes.say(kept_min=24, kept_max=24)
    assert ranks.answers(elapsed_s=1) == []
    assert ranks.answers(elapsed_s=100) == to_both(24, saved=False)


def test_a_failure_leaves_the_snapshot_the_newest_and_the_next_generation_asks_again(tmp_path):
    ranks = Awaiting(tmp_path)
    ranks.ask()
    ranks.nodes.fail(ranks.epoch)
    assert ranks.answers() == []
    ranks.ask(node=1)  # it comes late
    assert ranks.answers() == []
    ranks.nodes.run(step=20)
    ranks.ask()
    assert ranks.write() == ranks.snapshot
    assert ranks.answers() == to_both(20, saved=True)


def test_a_late_request_does_not_displace_that_for_a_better_step(tmp_path):
    ranks = Awaiting(tmp_path)
    ranks.ask(step=24)
    ranks.ask(node=1, step=20)
    assert ranks.nodes.machine.awaited_snapshot.step == 24


def test_a_stop_writes_it_before_the_newest_step_and_instead_of_an_older_one(tmp_path):
    ranks = Awaiting(tmp_path, writes_older=True)
    ranks.ask()
    assert ranks.nodes.directives[0].flush < ranks.snapshot
    ranks.stop(25)
    assert ranks.write() == ranks.snapshot
    assert (ranks.nodes.order, ranks.nodes.directives[0].stop_step) == (Order.STOP_AT, 25)
    assert ranks.answers() == to_both(20, saved=True)


@pytest.mark.parametrize("kept", [True, False])
def test_the_end_warns_if_the_bucket_lacks_the_best_step(tmp_path, kept):
    ranks = Awaiting(tmp_path)
    survey = mock.Mock(versions=[mock.Mock(best_step=20)])
    survey.best_of.return_value = mock.Mock() if kept else None
    ranks.job.features[DirectUploads].store = mock.Mock(listing=lambda: (survey, None))
    end = EndJob(0, "every rank is done")
    assert asyncio.run(ranks.feature.amend_end(end)) == end
    assert ranks.job.log.announce_warning.called != kept


def test_a_stop_gives_it_one_attempt(tmp_path):
    ranks = Awaiting(tmp_path)
    ranks.ask()
    ranks.stop(25)
    ranks.refuse()
    assert ranks.nodes.order is Order.STOP_AT
    assert ranks.answers() == to_both(20, saved=False)


def test_a_stop_at_that_very_step_does_not_wait_for_it(tmp_path):
    ranks = Awaiting(tmp_path)
    ranks.ask()
    ranks.stop(20)
    assert ranks.nodes.order is Order.STOP_AT
