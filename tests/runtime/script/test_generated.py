"""Which arguments count as the same command."""

import shlex
import time

import pytest

from ftrain.runtime.script.generated import (
    command_digests,
    is_same_command,
    is_same_text,
    job_ids,
    lasting_text,
)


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


@pytest.mark.parametrize(
    ("text", "lasting"),
    [
        ("out/4711/x 47110 0.4711", "out/*/x 47110 0.4711"),
        ("tcp://node-7:80", "tcp://*:80"),
        ("run-{today}_23-59-59 v2-{yesterday}", "run-* *"),
        ("run-{now} {now}.25 {now}123", "run-* * *"),
        ("123e4567-e89b-12d3-a456-426614174000", "*"),
        ("s3://me:pw@bucket/x Bearer abcdefgh", "s3://*@bucket/x Bearer *"),
        ("data/{last_week} 20240301 2024-03-01_12-00-00", None),
        ("1709251201 1709251201123 1500000000", None),
    ],
)
def test_only_this_launchs_job_host_time_and_credentials_are_masked(monkeypatch, text, lasting):
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    monkeypatch.setattr("socket.gethostname", lambda: "node-7")
    now = int(time.time()) | 1  # a round number is a count
    days = {"today": 0, "yesterday": 1, "last_week": 7}
    dates = {k: time.strftime("%Y-%m-%d", time.localtime(now - n * 86400)) for k, n in days.items()}
    text = text.format(now=now, **dates)
    assert lasting_text(text) == (lasting or text)


def test_a_short_job_id_and_a_host_whose_name_is_a_word_may_be_settings(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "16")
    monkeypatch.setattr("socket.gethostname", lambda: "llama")
    assert [lasting_text(one) for one in ("16", "llama-7b", "llama")] == ["16", "llama-7b", "*"]
