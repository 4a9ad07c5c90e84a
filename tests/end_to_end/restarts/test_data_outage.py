"""A job whose data server is down for a while, with real processes and a real server."""

from __future__ import annotations

import hashlib
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import torch
from launching import launched, wait_for

# `train` also runs in the test's own process, as the reference.
TRAINING = """
import hashlib, os, urllib.request, torch

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        with urllib.request.urlopen(f"{os.environ['DATA_URL']}/{index}") as response:
            return torch.tensor(list(response.read())).view(4, 8) / 255

def train(wrap, batches):
    torch.manual_seed(0)
    model = wrap(torch.nn.Linear(7, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for batch in batches(model, optimizer):
        (model(batch[:, 1:]) - batch[:, :1]).pow(2).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return hashlib.sha256(next(model.parameters()).detach().numpy().tobytes()).hexdigest()
"""
WITH_SESSION = """
import ftrain, torch.distributed as dist

def batches(model, optimizer):
    loader = torch.utils.data.DataLoader(
        Rows(), batch_size=None, num_workers=1, multiprocessing_context="fork"
    )
    session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=16)
    return (batch for _, batch in session.steps())

dist.init_process_group("gloo")
print("weights", train(torch.nn.parallel.DistributedDataParallel, batches), flush=True)
dist.destroy_process_group()
"""
# Only rank 1 reads. Its peer fails and exits first, and it catches the error as Hydra does.
WITHOUT_SESSION = """
import sys, threading, time, torch.distributed as dist

def batches(model, optimizer):
    for index in range(16):
        yield Rows()[index] if dist.get_rank() else torch.zeros(4, 8)

dist.init_process_group("gloo")
try:
    train(lambda model: model, lambda *a: (dist.barrier() or one for one in batches(*a)))
except OSError:
    threading.Thread(target=time.sleep, args=(600,)).start()
    threading.Timer(0.5, dist.destroy_process_group).start()
    sys.exit(1)
"""
FIRST_MISSING = 10
# However busy the machine is, no snapshot is skipped or left unfinished.
EVERY_SNAPSHOT = ("snapshot.slots=8", "snapshot.finish_capture_s=10")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.server.down and int(self.path[1:]) >= FIRST_MISSING:
            self.send_error(503)
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(hashlib.sha256(self.path.encode()).digest())

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.down = True
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("DATA_URL", f"http://127.0.0.1:{server.server_port}")
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def plain_weights():
    script = {}
    exec(TRAINING, script)
    with torch.random.fork_rng(devices=[]):
        return script["train"](
            lambda model: model, lambda *_: map(script["Rows"]().__getitem__, range(16))
        )


def waits(launch):
    return [one["data"] for one in launch.events("wait") if one["data"]["name"] == "outage"]


def saved_steps(launch):
    return [one["version"]["step"] for one in launch.events("published")]


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_job_saves_waits_and_ends_with_the_weights_of_plain_pytorch(tmp_path, server):
    options = ("--local-nodes=2", "--spares=1", "numerics=skip", "detection.node_failures_max=1")
    with launched(tmp_path, TRAINING + WITH_SESSION, *options, *EVERY_SNAPSHOT) as launch:
        wait_for(lambda: waits(launch) and saved_steps(launch), 120)
        assert saved_steps(launch)[0] == FIRST_MISSING - 1  # the newest snapshot
        assert "HTTP Error 503" in waits(launch)[0]["what"]
        launch.kill("ftrain.launch.coordinator")
        server.down = False
        assert launch.wait() == 0
    assert launch.events("numerics") == launch.events("quarantine") == []
    assert re.findall(r"weights (\w+)", launch.shown) == [plain_weights()] * 2


@pytest.mark.end_to_end
def test_a_stop_ends_the_wait_and_a_lasting_error_is_no_bug(tmp_path, server):
    source = TRAINING + WITH_SESSION
    options = ("--nproc-per-node=2", "--max-restarts=2", "recovery.in_place=true")
    # As after any crash, the step since the newest snapshot is not saved.
    with launched(tmp_path, source, *options, lapses=("final",)) as launch:
        wait_for(lambda: waits(launch) and saved_steps(launch), 120)
        assert "before restart 2 of 2" in waits(launch)[0]["what"]  # ten minutes from now
        launch.popen.terminate()
        assert launch.wait() == 75
    job = {"FTRAIN_JOB_ID": "job"}
    with launched(tmp_path, source, *options, "launch.outage_timeout_s=3", env=job) as launch:
        assert launch.wait() == 1
    assert "the error has not passed within launch.outage_timeout_s=3" in launch.messages[-1]


@pytest.mark.end_to_end
def test_an_error_that_is_caught_and_whose_peers_fail_first_is_waited_for(tmp_path, server):
    options = ("--nproc-per-node=2", "launch.outage_timeout_s=2", "launch.outage_restarts=5")
    with launched(tmp_path, TRAINING + WITHOUT_SESSION, *options) as launch:
        assert launch.wait() == 1
    assert "HTTP Error 503: Service Unavailable: 6 failures in a row" in launch.messages[-1]
