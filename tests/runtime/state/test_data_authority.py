"""An object's own ``state_dict`` is the authority for what is inside it."""

import itertools
import os

import pytest
from data_samples import SIZE, CursorStream, PassStream, Stream
from torch.utils.data import DataLoader

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data import replay
from ftrain.runtime.state.data.opening import open_data

pytestmark = pytest.mark.filterwarnings("ignore:.*is an IterableDataset")


class Unopened(CursorStream):
    def state_dict(self):
        raise RuntimeError("only my owner knows when I have a state")


class Skipping(Stream):
    """Resumes by skipping in its source, which must therefore begin at its start."""

    def __init__(self, source):
        self.source, self.drawn = source, 0

    def items(self):
        for item in itertools.islice(self.source, self.drawn, None):
            self.drawn += 1
            yield item
        self.drawn = 0

    def state_dict(self):
        return {"drawn": self.drawn}

    def load_state_dict(self, state):
        self.drawn = state["drawn"]


class NeedsThePosition(PassStream):
    def __init__(self):
        self.count = 0

    def state_dict(self, samples):
        return {"count": self.count, "samples": samples}


@pytest.mark.parametrize(
    "make",
    [lambda: Skipping(CursorStream()), lambda: Skipping(Unopened()), NeedsThePosition],
    ids=["cursor inside", "state that raises inside", "state_dict with arguments"],
)
def test_a_stream_resumes_without_the_states_that_are_not_ftrains_to_call(make, monkeypatch):
    monkeypatch.setattr(replay, "RELOADED_MAX", 0)
    loader = DataLoader(make(), 2)
    expected = [batch.tolist() for _ in range(3) for batch in loader]
    state, seen = None, []
    while len(seen) < len(expected):
        position = open_data(DataLoader(make(), 2), None, os.getpid())
        if state is not None:
            position.load(decode_tree(state))
        seen.append(position.next().tolist())
        state = encode_tree(position.state())
    assert seen == expected
    assert len(seen) == 3 * SIZE // 2
