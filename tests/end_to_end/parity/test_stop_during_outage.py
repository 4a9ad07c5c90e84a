"""A job that stops while a node is away saves what the other nodes hold."""

import json
import signal

import pytest
from launching import launched, rows, wait_for
from namespace_job import NODES, SOURCE, undisturbed

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import UsageError
from ftrain.launch.cli.inspection import list_versions
from ftrain.launch.reporting.status import read_status, status_text

OUTAGE = ("faults.kind=node", "faults.node=1", "faults.at_step=8", "faults.down_s=600")
PIPELINE = """
import json, time, torch, torch.distributed as dist, ftrain

dist.init_process_group("gloo")
torch.manual_seed(0)
blocks = torch.nn.ModuleList(torch.nn.Linear(8, 8) for _ in range(3))
model = torch.nn.ModuleDict({"blocks": blocks})
pipeline = ftrain.Pipeline(model, blocks="blocks", loss_fn=torch.nn.functional.mse_loss)
optimizer = torch.optim.AdamW(pipeline.parameters())
session = ftrain.Session(model=pipeline, optimizer=optimizer, total_steps=12)
for step, _ in session.steps():
    with open(f"rank{dist.get_rank()}.jsonl", "a") as log:
        weights = torch.cat([p.flatten() for p in pipeline.parameters()]).tolist()
        print(json.dumps({"step": step, "weights": weights}), file=log)
    x = torch.randn(6, 8, generator=torch.Generator().manual_seed(step))
    pipeline.step(x, x)
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.2)
    while step == 6 and '"published"' not in open("run/events.jsonl").read():
        time.sleep(0.02)  # for the complete checkpoint, before the node is lost
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_the_next_launch_resumes_with_the_undisturbed_weights(tmp_path, kind):
    """DDP is saved from replicas on SIGTERM, and FSDP2 from parity after the timeout."""
    source = SOURCE.replace("import ftrain\n", f"import ftrain\nsys.argv[1:] = '.', '{kind}', 12\n")
    (tmp_path / "slow").write_text("0.1")
    bounded = "snapshot.parity_lag_max=1", "snapshot.parity_wait_share_max=1"
    nodes, timeout = f"--local-nodes={NODES}", f"launch.replace_timeout_s={int(kind == 'fsdp')}"
    with launched(tmp_path, source, nodes, *OUTAGE, *bounded, timeout, lapses=("final",)) as launch:
        if kind == "ddp":
            wait_for(
                lambda: f"waiting for 1 of {NODES} nodes: node 1 was lost" in launch.shown, 120
            )
            wait_for(lambda: [wait.name for wait in read_status(launch.run_dir).waits] == ["nodes"])
            status = status_text(read_status(launch.run_dir), single_job=True)
            for text in (status, launch.shown):
                assert "no deadline (launch.replace_timeout_s sets one)" in text
            launch.popen.send_signal(signal.SIGTERM)
        assert launch.wait() == 75
    assert not read_status(launch.run_dir).waits
    newest = {event["data"]["name"]: event["data"] for event in launch.events("wait")}
    assert all(wait["ended"] for wait in newest.values())
    assert "nodes" in newest or kind == "fsdp"
    (checkpoint,) = DurableStore(tmp_path / "run/checkpoints").versions()
    assert checkpoint.step == 6  # the newest snapshot
    (tmp_path / "slow").unlink()
    with launched(tmp_path, source, nodes) as launch:
        assert launch.wait() == 0
        assert f"resumes at step {checkpoint.step} " in launch.shown
    for rank, expected in enumerate(undisturbed(kind, 12)):
        log = rows(tmp_path / f"rank{rank}.jsonl")
        assert {(row["step"], row["weights"]) for row in log} == set(enumerate(expected))


@pytest.mark.end_to_end
def test_checkfree_saves_the_surviving_stages_and_rebuilds_the_lost_one(tmp_path, capsys):
    options = ("--local-nodes=3", "recovery=checkfree", "recovery.norm_power=0")
    keep_one = ("checkpoint.keep_last=1", "checkpoint.every_steps=5", "snapshot.slots=10")
    with launched(
        tmp_path,
        PIPELINE,
        *options,
        *keep_one,
        *OUTAGE,
        "launch.replace_timeout_s=1",
        lapses=("final",),
    ) as launch:
        assert launch.wait() == 75
    store = DurableStore(tmp_path / "run/checkpoints")
    (saved,), (complete,) = store.survey().incomplete, store.versions()
    assert saved.step > complete.step
    assert list_versions(str(store.directory), remote=False, verify=True, as_json=True) == 0
    listed = json.loads(capsys.readouterr().out)["versions"]
    assert [(v["complete"], v["lost_stages"]) for v in listed] == [(False, [1]), (True, [])]
    assert store.find() == complete  # what an export takes
    with pytest.raises(UsageError, match="is incomplete: it lacks stage 1"):
        store.find(saved.step)

    before = [rows(tmp_path / f"rank{rank}.jsonl") for rank in range(3)]
    with launched(tmp_path, PIPELINE, *options) as launch:
        assert launch.wait() == 0
        assert f"CheckFree approximates the lost stage 1 at step {saved.step}" in launch.shown
    first, lost, last = (rows(tmp_path / f"rank{r}.jsonl")[len(before[r])] for r in range(3))
    assert (first, last) == (before[0][saved.step], before[2][saved.step])
    mean = [(a + b) / 2 for a, b in zip(first["weights"], last["weights"], strict=True)]
    assert lost["weights"] == pytest.approx(mean, abs=1e-6)
    assert (store.find().step, store.survey().incomplete) == (12, ())
