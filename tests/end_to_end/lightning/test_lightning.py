"""``ftrain.attach`` on Lightning's Trainer, compared with the same script without ftrain."""

import shutil

import pytest
import torch
from framework_runs import (
    LIGHTNING_ONLY,
    TRAINED,
    as_a_user,
    killed,
    most_loads,
    plain,
    preempted,
    samples,
)
from launch_checks import EXACT_IF_ENDED

JOB = "lightning_job.py"
# An epoch has 13 batches, and a step two.
# These kills go back to the start of an epoch, and to its middle.
TO_EDGE, TO_MIDDLE = ["batch", 18], ["validation", 1]
CHECKS = ["exact", "restored"]  # the step that validates begins with a snapshot


@pytest.fixture(scope="module", autouse=True)
def _warm(warm_imports):
    with warm_imports(*LIGHTNING_ONLY):
        yield


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return plain(folder, JOB, saving={"save_top_k": -1}), folder


@pytest.mark.end_to_end
def test_a_pause_kills_and_a_preemption_change_nothing(tmp_path, reference):
    run, smaller = tmp_path / "run", tmp_path / "smaller"
    assert killed(run, JOB, [TRAINED], stop_at=3)[0]["steps"] == 3
    shutil.copytree(run, smaller)
    killed(smaller, JOB, [], ranks=1, arguments={"max_epochs": 2})
    assert sorted(samples(smaller)) == sorted([*range(52)] * 2)

    preempted(run, JOB, [TO_EDGE, TO_MIDDLE], ["batch", 28], checks=CHECKS)
    assert as_a_user(run, JOB, [], "--attach", unchanged=True) == reference[0]
    assert reference[0][0]["steps"] == 21
    assert most_loads(run) <= 12  # no resume loads the epoch again


def checkpoints(folder):
    """The step in each of Lightning's checkpoints.  With FSDP2 they are directories."""
    files = {one: one / "meta.pt" if one.is_dir() else one for one in folder.rglob("*.ckpt")}
    saved = {one: torch.load(file, weights_only=True) for one, file in files.items()}
    return {one.relative_to(folder): content["global_step"] for one, content in saved.items()}


# Options that don't affect each other share a run.
VARIANTS = {
    "validation inside a step": (
        {"one_cycle": True, "arguments": {"val_check_interval": 5, "precision": "bf16-mixed"}}
        | {"checks": ["restored", EXACT_IF_ENDED]},
        [["batch", 5], ["epoch_start", 2]],
    ),
    "manual optimization on a stream": (
        {"manual": True, "stream": True, "arguments": {"max_steps": 60}},
        [["batch", 9], ["batch", 18]],
    ),
    "early stopping and weight averaging on a stream with a cursor": (
        {"early_stopping": True, "averaging": True, "stream": True, "cursor": True}
        | {"arguments": {"max_epochs": 9}}
        # A stream's end shows too late for an inventory, and no update is repeated after it.
        | {"checks": ["exact", "unchecked", "unchecked"]},
        [TO_EDGE, TO_MIDDLE, TRAINED],
    ),
    "two loaders that are reloaded, in an unchanged program with a stateless callback": (
        {"two": True, "arguments": {"reload_dataloaders_every_n_epochs": 2}}
        | {"unchanged": True, "stateless": True}
        | {"tokens": ["--attach", "recovery.keep=[Temperature.value]"]},
        [["batch", 24], ["batch", 37]],
    ),
    "FSDP2 and persistent workers": (
        {
            "fsdp2": True,
            "checks": CHECKS,
            "loader": {"num_workers": 1, "persistent_workers": True},
            "arguments": {"num_sanity_val_steps": 0},
        },
        [TO_EDGE, TO_MIDDLE],
    ),
}


@pytest.mark.end_to_end
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant(tmp_path, variant):
    options, kills = VARIANTS[variant]
    expected = plain(tmp_path / "plain", JOB, **options)
    assert (
        killed(tmp_path / "killed", JOB, kills, *options.get("tokens", ()), **options) == expected
    )
    assert checkpoints(tmp_path / "killed") == checkpoints(tmp_path / "plain") != {}


@pytest.mark.end_to_end
def test_a_new_run_starts_from_lightnings_checkpoint(tmp_path, reference):
    first = str(next(reference[1].rglob("epoch=0-*.ckpt")))
    expected = plain(tmp_path / "plain", JOB, resume=first)
    kills = [TO_EDGE, TO_MIDDLE]
    assert killed(tmp_path / "resumed", JOB, kills, resume=first, checks=CHECKS) == expected
