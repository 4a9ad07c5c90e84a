"""How the coordinator follows a SaveRequest, with the real membership machine."""

from collections import Counter
from unittest import mock

import pytest
from coordinated_job import running
from test_coordinator_features import Job

from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.common.checkpoints.save_messages import SaveOrder, SaveRequest
from ftrain.launch.coordinator.features.requested_saves import RequestedSaves
from ftrain.launch.coordinator.features.uploads import Uploads


class Request:
    """One that comes at step 20."""

    def __init__(self, folder, *settings):
        self.nodes, self.epoch = running()
        self.nodes.say(step=20, step_max=20)
        self.job = Job(folder, "checkpoint.dir=/disk", *settings)
        self.job.spec.argv = ("train.py",)
        self.job.machine = self.nodes.machine
        self.job.state.observed.current.copied = None
        self.answers = []
        self.feature = RequestedSaves(self.job)
        self.feature.save_requested(SaveRequest("test"), self.answers.append)
        self.follow()

    def follow(self):
        self.feature.follow()
        self.nodes.take()
        return self.answers[-1]

    def write(self):
        order = self.nodes.directives[0]
        self.nodes.say(flush=order.flush, fence=order.fence, prepared=(order.flush,))
        self.nodes.machine.published(order.fence, order.flush)
        return order.flush.step


def test_a_request_outlasts_a_recovery(tmp_path):
    request = Request(tmp_path)
    request.nodes.fail(request.epoch)
    assert request.follow().text == "waiting for the ranks to train"
    request.nodes.run(step=12)
    assert request.follow().saved is None
    step = request.write()
    assert request.follow().text == f"step {step} is saved in /disk"


def test_a_checkpoint_that_keeps_failing_ends_the_request(tmp_path):
    request = Request(tmp_path)
    for _ in range(100):
        order = request.nodes.directives[0]
        request.nodes.say(flush=order.flush, fence=order.fence, refused="full", write_failed=True)
        request.nodes.tick()
    assert request.follow().saved is False
    assert "node 0: full" in request.follow().text


@pytest.mark.parametrize("uploaded", [True, False])
def test_the_answer_waits_for_the_upload_of_that_step(tmp_path, uploaded):
    request = Request(tmp_path, "checkpoint.remote=file:///bucket")
    copies = mock.Mock(failures=Counter(earlier=1))
    request.job.features[Uploads].copies = copies
    copied = mock.Mock(fence=request.epoch, step=10)
    request.job.state.observed.current.copied = copied
    step = request.write()
    assert request.follow().saved is None
    copies.retry.assert_called()
    if uploaded:
        copied.step = step
    else:
        copies.failures["StoreFullError"] += 1
    assert request.follow().saved is uploaded


def test_ranks_without_snapshots_get_one_order_and_an_older_step_does_not_count(tmp_path):
    request = Request(tmp_path, "snapshot=off")
    request.nodes.machine.discovered(VersionId(request.epoch, 19))
    assert request.follow().saved is None
    request.nodes.machine.discovered(VersionId(request.epoch, 23))
    assert request.follow().saved
    assert request.job.send.call_args_list == [mock.call(node, SaveOrder(20)) for node in (0, 1)]


def test_a_job_that_cannot_save_says_why(tmp_path):
    assert "checkpoint=off" in Request(tmp_path, "checkpoint=off").follow().text
    request = Request(tmp_path)
    request.nodes.say(counted_step=5)
    assert "no Session" in request.follow().text
    assert request.follow().saved is False
