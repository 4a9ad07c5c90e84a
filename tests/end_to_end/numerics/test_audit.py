"""Audited jobs end with the weights of plain PyTorch, also after a flipped gradient or a kill."""

import json
from pathlib import Path

import audit_job as job
import pytest
import torch
from launching import launched, rows
from test_non_finite import schedule

from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.cli import main

EVERY = "numerics.audit_every_steps=3"


def source(*arguments):
    return Path(job.__file__).read_text().replace("*sys.argv[1:]", f"*{arguments!r}")


def plain(accumulate=1):
    """The weights of two ranks' training, computed with PyTorch in one process."""
    model = job.make_model()
    parameters, (optimizer, scheduler) = list(model.parameters()), job.make_optimizer(model)
    random = [torch.manual_seed(10 + rank).get_state() for rank in (0, 1)]
    for step in range(job.STEPS):
        gradients = []
        for rank in (0, 1):
            torch.set_rng_state(random[rank])
            loss = job.loss_of(model, job.samples(rank)[2 * step : 2 * step + 2])
            gradients.append(torch.autograd.grad(loss, parameters))
            random[rank] = torch.get_rng_state()
        for parameter, one, other in zip(parameters, *gradients, strict=True):
            mean = one / 2 + other / 2
            parameter.grad = mean if parameter.grad is None else parameter.grad + mean
        if (step + 1) % accumulate == 0:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
    return job.weights(parameters)


def audits(launch):
    found = (event["data"] for event in launch.events("audit"))
    return sorted((one["step"], one["outcome"], one["node"]) for one in found)


def assert_undisturbed(folder, accumulate=1):
    expected = {"weights": plain(accumulate), "counted": list(range(job.STEPS))}
    assert [json.loads((folder / f"end.{rank}").read_text()) for rank in (0, 1)] == [expected] * 2


def steps_run(folder):
    return [int(step) for step in (folder / "steps.0").read_text().split()]


@pytest.mark.end_to_end
def test_a_flipped_gradient_is_outvoted_under_ddp(tmp_path, capsys):
    flip = schedule("gradient_flip,at_step:6,rank:1")
    tokens = "--nproc-per-node=2", "launch.max_restarts=0", "snapshot.every_steps=2", EVERY, flip
    with launched(tmp_path, source("ddp"), *tokens) as launch:
        assert launch.wait() == 0, launch.shown
    assert_undisturbed(tmp_path)
    equal = [(step, "equal", -1) for step in (3, 9, 12, 15)]
    assert audits(launch) == sorted([*equal, (6, "corrupt", 0)])
    assert steps_run(tmp_path) == sorted([*range(job.STEPS), 3, 6, 6, 9, 12, 15])
    records = [row for row in rows(launch.run_dir / "steps/rank1.jsonl") if row["kind"] == "step"]
    assert [record["step"] for record in records] == list(range(job.STEPS))
    assert not launch.events("incident")
    assert launch.shown.count("audit of step") == 1
    assert "4 equal, 1 corrupt" in launch.shown
    for command in ("status", "report"):
        main([command, str(launch.run_dir)])
        assert "audit of step 6: silent corruption" in capsys.readouterr().out


@pytest.mark.end_to_end
def test_a_node_that_flips_twice_under_fsdp2_is_replaced_although_updates_accumulate(tmp_path):
    flips = schedule("gradient_flip,at_step:4,rank:1", "gradient_flip,at_step:7,rank:1")
    tokens = "--local-nodes=2", "--spares=1", EVERY, flips
    with launched(tmp_path, source("fsdp2", "accumulate"), *tokens, update_steps=2) as launch:
        assert launch.wait() == 0, launch.shown
    assert_undisturbed(tmp_path, accumulate=2)
    assert [one for one in audits(launch) if one[1] != "equal"] == [
        (4, "corrupt", 1),
        (6, "corrupt", 1),
    ]
    assert "node 1 is quarantined" in launch.shown


@pytest.mark.end_to_end
def test_kills_during_audits_raise_no_alarm_and_an_unsaved_counter_ends_them(tmp_path):
    tokens = "--nproc-per-node=2", "snapshot.every_steps=5", EVERY
    with launched(tmp_path, source("ddp", "kills"), *tokens) as launch:
        assert launch.wait() == 0, launch.shown
    assert {path.name for path in tmp_path.glob("* killed")} == {
        "rank killed",
        "coordinator killed",
    }
    assert_undisturbed(tmp_path)
    assert [one for one in audits(launch) if one[1] != "equal"] == [(12, "refused", -1)]
    assert launch.shown.count("`ticks`") == 1
    assert steps_run(tmp_path)[-12:] == [6, 7, 8, 9, *range(9, job.STEPS)]


@pytest.mark.end_to_end
def test_audits_of_a_nondeterministic_job_end_with_one_warning(tmp_path):
    tokens = "--nproc-per-node=2", EVERY
    with launched(tmp_path, source("ddp", "noise"), *tokens, checks=["differs"]) as launch:
        assert launch.wait() == 0, launch.shown
    assert audits(launch) == [(3, "nondeterministic", -1)]
    assert launch.shown.count("not deterministic") == 1
    assert steps_run(tmp_path).count(12) == 1


@pytest.mark.parametrize("tokens", [["numerics.audit_every_steps=-1"], [EVERY, "snapshot=off"]])
def test_bad_settings_are_refused(tokens):
    with pytest.raises(ConfigError, match="audit_every_steps"):
        resolve(tokens)
