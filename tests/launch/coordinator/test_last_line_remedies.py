"""A failed launch's last line names only the ways out that work for its error and its settings."""

from dataclasses import replace

import pytest

from ftrain.comms.protocol.messages import FailedUpdate, FailureKind, RankFailure, Skip
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.coordinator.remedies import refusal_note, remedy_note
from ftrain.recovery.protocol.membership.effects import EndJob

UPDATE = FailedUpdate(Skip(20), 8)
MEMORY = RankFailure(1, FailureKind.CUDA_OOM, "CUDA out of memory", 0, step=20, update=UPDATE)
SAMPLE = replace(
    MEMORY,
    kind=FailureKind.EXCEPTION,
    cause="ValueError: truncated",
    samples="the sample at index 131 of Files",
)
HALVE = "halve the batch size and double the gradient accumulation"
SKIP = "launch with numerics=skip"
FLEET = ("fleet.coordinator=127.0.0.1:1", "fleet.group=1")


def note(*failures, tokens=(), code=1, reason="rank 1 (node 0) raised an error"):
    newest = {one.rank: (1, one) for one in failures}
    return remedy_note(resolve(list(tokens)), EndJob(code, reason), newest)


@pytest.mark.parametrize("tokens", [(), ("numerics=off",)])
def test_a_lack_of_memory_names_the_smaller_batch_and_the_skip(tokens):
    assert HALVE in note(MEMORY, tokens=tokens)
    assert SKIP in note(MEMORY, tokens=tokens)


def test_the_smaller_batch_is_one_that_keeps_the_meaning_of_a_step():
    in_own_loop = replace(MEMORY, update=replace(UPDATE, counts_batches=True))
    assert "split each batch into smaller ones inside its step" in note(in_own_loop)
    for failure in (MEMORY, in_own_loop):
        said = note(failure, tokens=["launch.global_accumulation=2"])
        assert "halve the batch size and double launch.global_accumulation" in said


def test_memory_that_runs_out_between_steps_is_not_blamed_on_a_batch():
    said = note(replace(MEMORY, step=-1, update=None))
    assert said.startswith(f". If the traceback ends in a training step, {HALVE}")
    assert SKIP not in said


@pytest.mark.parametrize(("failure", "fact"), [(MEMORY, HALVE), (SAMPLE, "index 131")])
def test_no_skip_is_offered_where_it_would_not_help(failure, fact):
    skipped = replace(failure, update=replace(UPDATE, skipped=True))
    for said in (
        note(failure, tokens=["numerics=skip"]),
        note(failure, tokens=FLEET),
        note(replace(failure, step=-1, update=None)),
        note(skipped),
    ):
        assert fact in said
        assert SKIP not in said


def test_a_sample_is_named_for_each_rank_in_the_line():
    other = replace(SAMPLE, rank=3, samples="the sample at index 7 of Files")
    assert note(SAMPLE, other) == (
        ". Rank 1 was loading the sample at index 131 of Files: repair the data, or "
        f"{SKIP} to leave the batch out"
    )
    both = note(SAMPLE, other, reason="rank 1 (node 0), rank 3 (node 1) raised an error")
    assert "index 131 of Files, and rank 3 was loading the sample at index 7 of Files" in both


def test_an_error_that_the_script_has_caught_names_only_its_sample():
    caught = replace(SAMPLE, kind=FailureKind.EXIT)
    assert note(caught) == ". Rank 1 was loading the sample at index 131 of Files"


def test_other_ends_get_no_advice():
    assert not note(replace(SAMPLE, samples=""))
    assert not note(MEMORY, code=75)
    assert not note(MEMORY, reason="node 1 was lost, and no spare came in time")


def test_a_refusal_under_attach_names_the_command_without_it():
    def said(command, kind=FailureKind.USAGE, cause="fp8_param_gather is not supported"):
        return refusal_note(command, {0: (1, RankFailure(0, kind, cause, 0))})

    assert "`ftrain launch a.py`" in said("ftrain launch a.py")
    assert "still names slow and hung ranks" in said("ftrain launch a.py")
    assert not said("")
    assert not said(
        "ftrain launch a.py", cause="ddp_spawn: let `ftrain launch` start the processes"
    )
    assert not said("ftrain launch a.py", FailureKind.EXCEPTION)
    assert not said("ftrain launch a.py", cause="it starts torchrun: ftrain launch --attach python")
