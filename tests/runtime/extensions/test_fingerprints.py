"""The digest of a batch, and which records a restarted rank may compare with."""

import os
from collections import UserDict, namedtuple
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from live_samples import assert_equal_samples

from ftrain.comms.monitoring.fingerprints import (
    FingerprintLog,
    StateSample,
    StepFingerprint,
    Writer,
)
from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.comms.protocol.messages import VersionId
from ftrain.runtime.state.values.digests import batch_digest


@dataclass
class Fields:
    x: object


class Hostile(dict):
    def __getattribute__(self, name):
        raise AssertionError(name)


@pytest.mark.parametrize(
    "make",
    [
        lambda n: torch.full((512, 2048), n).T,
        lambda n: torch.full((3,), n, dtype=torch.bfloat16, requires_grad=True),
        lambda n: torch.tensor(n, dtype=torch.uint16),
        lambda n: [np.array([n]), object()],
        lambda n: UserDict(ids=torch.tensor([n])),
        lambda n: namedtuple("Pair", "x y")(0, f"text {n}"),
        lambda n: Fields({"label": n}),
        lambda n: Hostile(x=float(n)),
    ],
)
def test_equal_batches_have_equal_digests_and_others_do_not(make):
    assert batch_digest(make(1)) == batch_digest(make(1)) != batch_digest(make(2))


def test_the_script_can_still_resize_its_batch():
    batch = torch.ones(2)
    assert batch_digest(batch)
    assert batch.resize_(1000).shape == (1000,)


def test_a_batch_without_readable_values_has_no_digest():
    endless = []
    endless += [endless] * 100
    unreadable = (None, iter([1]), torch.ones(2, device="meta"), torch.ones(2).to_sparse(), endless)
    assert [batch_digest(one) for one in unreadable] == [0] * len(unreadable)


@pytest.mark.parametrize(
    ("reader", "found"),
    [
        (Writer.of(0, 2, 4, VersionId(3, 7)), True),  # from a snapshot that the writer took
        (Writer.of(0, 2, 4, VersionId(1, 5)), True),  # from the one that it began with
        (Writer.of(0, 2, 4, VersionId(2, 7)), False),
        (Writer.of(0, 2, 4, None), False),
        (Writer.of(1, 2, 4, VersionId(3, 7)), False),
        (Writer.of(0, 3, 4, VersionId(3, 7)), False),
    ],
)
def test_only_records_of_the_same_rank_and_history_count(reader, found):
    fd = TelemetryPage.create()
    first = FingerprintLog(fd, Writer.of(0, 2, 3, VersionId(1, 5)))
    step, state = StepFingerprint(7, False, 1, 0.5, 2, 3), StateSample(8, 2, b"words", b"small")
    first.put_step(step)
    first.put_state(state)
    first.close()
    second = FingerprintLog(fd, reader)
    assert (second.step(7), second.states(7)) == ((step, {8: state}) if found else (None, {}))
    assert second.step(6) is None
    second.close()
    os.close(fd)


@pytest.mark.parametrize("rank", [0, 1])
def test_a_sample_of_live_tensors_equals_that_of_their_snapshot(rank):
    assert_equal_samples("cpu", rank)
