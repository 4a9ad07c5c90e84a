"""Real jobs whose nodes share their uploads and downloads."""

from __future__ import annotations

import os
import re
import shutil
import signal
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from launching import Launch, launched, wait_for
from missing_calls import PLAIN_MOUNT, thread_without
from own_host import on_host
from remote_samples import segments_of
from s3_server import S3Server, free_port, gateway

from ftrain.comms.environment import SECRET_VARIABLE
from ftrain.launch.cli import main
from ftrain.recovery.node_file import read_node_files

TRAINING = """
import os, time, torch, ftrain
import torch.distributed as dist

dist.init_process_group("gloo")
layers = [torch.nn.Linear(256, 256) for _ in range(12)]
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = torch.optim.AdamW(model.parameters())
data = torch.utils.data.DataLoader(torch.randn(10_000, 256), batch_size=2)
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=TOTAL)
for step, batch in session.steps():
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.3)
"""


@pytest.mark.soak
@pytest.mark.waits
def test_a_node_that_is_lost_during_an_upload_does_not_lose_it(
    s3: S3Server, tmp_path: Path
) -> None:
    requests: list[str] = []
    let_through = tmp_path / "let-through"

    def hold(method: str, path: str, headers: object) -> None:
        if method == "PUT" and ".seg" in path:
            requests.append(f"held {path}")
            wait_for(let_through.exists, 120)
        if method == "PUT":
            requests.append(path)

    with gateway(s3, "bucket/run", hold) as uri:
        options = ["--local-nodes", "3", f"checkpoint.remote={uri}", "checkpoint.keep_last=100"]
        options += ["checkpoint.every_steps=3", "checkpoint.remote_every_steps=3"]
        with launched(
            tmp_path,
            TRAINING.replace("TOTAL", "4000"),
            *options,
            "detection.node_lease_s=5",
            lapses=("upload",),
        ) as launch:
            wait_for(lambda: len({line for line in requests if "held" in line}) == 3, 150)
            held_before = set(requests)
            agents = {node.node: node.agent_pid for node in read_node_files(launch.run_dir)}
            os.kill(agents[1], signal.SIGKILL)
            wait_for(lambda: len(launch.events("formation")) > 1, 90)
            let_through.touch()
            first = wait_for(lambda: launch.events("copied"), 90)[0]
            assert not launch.events("copy_failed")
    shares = dict(first["node_bytes"])  # the survivors' uploads have outlived their ranks
    assert (shares.keys(), sum(shares.values())) == ({0, 2}, first["bytes"])
    name = f"/bucket/run/{first['fence']}/{first['step']}"
    assert f"held {name}/rank0.seg" in held_before
    assert [line for line in requests if line.startswith(name)][-1] == f"{name}.json"
    assert main(["checkpoints", "verify", s3.uri("bucket/run")]) == 0


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator:
    """Starts two hosts on a mount without locks, hard links and fallocate."""
    monkeypatch.setenv(SECRET_VARIABLE, "correct horse battery staple, and more")
    (tmp_path / "train.py").write_text(TRAINING.replace("TOTAL", "3"))
    with ExitStack() as stack:
        thread = stack.enter_context(thread_without(PLAIN_MOUNT))

        def start(*options: str) -> list[Launch]:
            line = ["--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}"]
            pair = []
            for node in range(2):
                tokens = [*line, f"--node-rank={node}", *options]
                launch = thread.submit(Launch, tmp_path, *tokens, prefix=on_host(f"gpu{node}"))
                pair.append(stack.enter_context(launch.result()))
                if node == 0:  # so that the join timeout has to cover only the download
                    wait_for(lambda: "ftrain:" in pair[0].shown)
            return pair

        yield start


@pytest.mark.end_to_end
@pytest.mark.waits
@pytest.mark.parametrize("named", [(), pytest.param(("--run-id=pair",), marks=pytest.mark.soak)])
def test_hosts_share_the_last_upload_and_a_long_download(
    s3: S3Server, tmp_path: Path, hosts, named: tuple[str, ...]
) -> None:
    join_s, delayed = 12, Counter()

    def delay(method: str, path: str, headers: object) -> None:
        if method in ("PUT", "GET") and path.endswith(".seg"):
            delayed[method, path] += 1
            if method == "PUT":  # until the other host has taken the other file
                wait_for(lambda: sum(verb == "PUT" for verb, _ in list(delayed)) > 1, 120)
            elif delayed[method, path] == 1 and not any((tmp_path / "run").rglob("*.seg")):
                time.sleep(join_s + 8)

    with gateway(s3, "bucket/run", delay) as uri:
        first, second = hosts(f"checkpoint.remote={uri}", *named)
        assert (first.wait(), second.wait()) == (0, 0), first.shown + second.shown
        assert "has no file locks" in first.shown
        assert dict(first.events("copied")[-1]["node_bytes"]).keys() == {0, 1}
        assert re.search(r"this host uploaded [\d.]+ MiB of step 3", second.shown)
        saved = segments_of(tmp_path / "run/checkpoints")
        shutil.rmtree(tmp_path / "run")
        delayed.clear()

        first, second = hosts(f"checkpoint.remote={uri}", f"launch.join_timeout_s={join_s}", *named)
        assert (first.wait(), second.wait()) == (0, 0), first.shown + second.shown
        assert re.search(r"this host downloaded [\d.]+ MiB of step 3", second.shown)
        assert "already complete at step 3" in first.shown
    assert saved.items() <= segments_of(tmp_path / "run/checkpoints").items()
