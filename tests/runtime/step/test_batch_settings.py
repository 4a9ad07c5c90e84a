"""``launch.global_accumulation``: which jobs and scripts it accepts."""

import pytest
import torch
from torch.utils.data import DataLoader

import ftrain
from ftrain.comms.errors import ConfigError, SessionError
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.supervisor.options import parse_launch


@pytest.mark.parametrize(
    ("tokens", "said"),
    [
        ("--nnodes 3:4 --nproc-per-node 2", "multiple of the world size, 6 or 8"),
        ("--nproc-per-node 3", "multiple of the world size, 3"),
        ("--replica-groups 2", "does not apply to replica groups"),
    ],
)
def test_a_job_without_a_size_that_fits_is_refused(tokens, said):
    request = parse_launch([*tokens.split(), "launch.global_accumulation=10", "train.py"])
    with pytest.raises(ConfigError, match=said):
        resolve(request.overrides)


def session_of(folder, data, **arguments):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    config = [f"launch.run_dir={folder}", "launch.global_accumulation=3"]
    return ftrain.Session(
        model=model, optimizer=optimizer, data=data, config=config, **arguments
    ), optimizer


@pytest.mark.parametrize("data", [range(8), DataLoader(range(8), collate_fn=sum)])
def test_a_loop_of_ones_own_gets_whole_steps(tmp_path, data):
    session, optimizer = session_of(tmp_path, data)
    seen = []
    with session:
        for _ in session.epochs(2):
            while session.begin_step():
                assert (session.batch_index, session.accumulate) == (session.batch, 3)
                seen.append((session.step, session.batch))
                if not session.accumulating:
                    optimizer.step()
                session.end_step()
    assert seen == [(number // 3, number % 6) for number in range(12)]


@pytest.mark.parametrize(
    ("data", "arguments", "body", "said"),
    [
        (range(9), {}, lambda session: session.accumulate, "does not follow it"),
        (range(9), {}, lambda session: not session.accumulating, "divide the loss"),
        (range(9), {"accumulate": 3}, None, "both set the accumulation"),
        (range(2), {}, None, "2 batches, and a step needs 3"),
        (DataLoader(range(5), 2), {}, None, "5 samples, and the global batch has 6"),
    ],
)
def test_a_script_that_does_not_fit_is_refused(tmp_path, data, arguments, body, said):
    def train():
        session, optimizer = session_of(tmp_path, data, **arguments)
        with session:
            for _ in session.steps():
                if body(session):
                    optimizer.step()

    with pytest.raises(SessionError, match=said):
        train()
