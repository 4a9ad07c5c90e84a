"""Which arguments count as the same command."""

import shlex

import pytest

from ftrain.runtime.script.generated import command_digests, is_same_command, is_same_text, job_ids


@pytest.mark.parametrize(
    ("before", "now", "same"),
    [
        ("", "", True),
        ("--out runs/4711/x", "--out runs/4712/x", True),
        ("--out 4711 --lr 1", "--out 4712 --lr 2", False),
        ("--seed 4711", "--seed 4711", True),
        ("--seed 4712", "--seed 4712", True),
        ("--seed 47110", "--seed 47120", False),
        ("--lr 0.4711", "--lr 0.4712", False),
        ("--out a/2026-01-31_23-59-59", "--out a/2026-02-01_00-00-07", True),
        ("--name run-1767225601", "--name run-1767229999", True),
        ("--tokens 1000000000", "--tokens 1500000000", False),
        ("--samples 20000000", "--samples 20001000", False),
        ("--master_addr a --port=1 --node-rank 0", "--master_addr b --port=2 --node-rank 1", True),
        ("--lora_rank 8", "--lora_rank 16", False),
        ("--rank 8", "--rank 16", False),
        ("lora.rank=8", "lora.rank=16", False),
        ("'a b'", "a b", False),
    ],
)
def test_a_command_in_two_jobs(monkeypatch, before, now, same):
    before, now = shlex.split(before), shlex.split(now)
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    first = command_digests(before)
    monkeypatch.setenv("SLURM_JOB_ID", "4712")
    assert is_same_command(first, command_digests(now)) == same
    assert is_same_text(before, now) == same


def test_the_index_of_an_array_task_is_no_job_id(monkeypatch):
    monkeypatch.setenv("PBS_JOBID", "815.server")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "3")
    assert {"815.server", "815"} <= set(job_ids())
    assert "3" not in job_ids()
