"""A run continues with its records on machines that have none of its files."""

import json
import re
import shutil
from contextlib import ExitStack

import pytest
from framework_runs import FRAMEWORKS
from launching import launched, wait_for
from own_host import on_host
from s3_server import free_port
from tracker_servers import MlflowServer

from ftrain.runtime.extensions.experiment.records import read_trainers

pytestmark = pytest.mark.end_to_end

TWO_TRAINERS = """
import os, sys, time
import lightning, torch, transformers

torch.manual_seed(0)
rows = [{"x": row, "labels": row.sum()} for row in torch.randn(16, 4)]

def train_step(fold, step):
    print(f"fold {fold} trains", flush=True)
    if fold and step >= 6 and os.path.exists("../slow"):
        open("../reached", "w").close()
        time.sleep(1)

class Net(torch.nn.Linear):
    def forward(self, x, labels):
        if self.training and sys.argv[1] == "trainer":
            train_step(fold, trainer.state.global_step)
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

class Module(lightning.LightningModule):
    def __init__(self, net):
        super().__init__()
        self.net = net
    def training_step(self, batch):
        train_step(fold, self.global_step)
        self.log("loss", loss := self.net(**batch)["loss"])
        return loss
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

for fold in range(2):
    torch.manual_seed(fold)
    net = Net(4, 1)
    if sys.argv[1] == "trainer":
        arguments = transformers.TrainingArguments(
            f"out{fold}", use_cpu=True, max_steps=40, save_steps=4, save_total_limit=2,
            eval_strategy="steps", eval_steps=4, load_best_model_at_end=True, disable_tqdm=True,
        )
        trainer = transformers.Trainer(net, arguments, train_dataset=rows, eval_dataset=rows)
        trainer.train()
    else:
        saves = lightning.pytorch.callbacks.ModelCheckpoint(
            f"out{fold}", monitor="loss", every_n_train_steps=4
        )
        trainer = lightning.Trainer(
            accelerator="cpu", max_steps=40, callbacks=[saves], enable_progress_bar=False
        )
        trainer.fit(Module(net), torch.utils.data.DataLoader(rows))
    print("weights", fold, net.weight.tolist())
"""


def weights(launch):
    return re.findall(r"weights \d .*", launch.shown)


@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_trainers_continue_without_their_own_files(framework, tmp_path, warm_imports):
    machine = tmp_path / "machine"
    remote = f"checkpoint.remote={(tmp_path / 'bucket').as_uri()}"

    def on_a_new_machine(*tokens):
        shutil.rmtree(machine, ignore_errors=True)
        machine.mkdir()
        return launched(machine, TWO_TRAINERS, "--attach", *tokens, arguments=[framework])

    with warm_imports(*FRAMEWORKS):
        with on_a_new_machine() as undisturbed:
            assert undisturbed.wait(280) == 0
            wanted = weights(undisturbed)
        (tmp_path / "slow").touch()
        with on_a_new_machine(remote, "checkpoint.remote_keep_last=1") as first:
            wait_for((tmp_path / "reached").exists, 280)
            first.popen.terminate()
            assert first.wait() == 75
            assert first.shown.count("stay behind") == 1
        (tmp_path / "slow").unlink()
        with on_a_new_machine(remote) as second:
            assert second.wait(280) == 0
            assert "stay behind" not in second.shown
            assert "fold 0 trains" not in second.shown
            assert 0 < second.shown.count("fold 1 trains") <= 34
            assert len(wanted) == 2
            assert weights(second) == wanted


TRACKED = """
import os, time, mlflow, torch, ftrain
import torch.distributed as dist

dist.init_process_group("gloo")
logs = dist.get_rank() == 1
if logs:
    mlflow.start_run(experiment_id="0")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=200)
for step, _ in session.steps():
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if logs:
        mlflow.log_metric("value", step, step=step)
    time.sleep(0.5 * os.path.exists("../slow"))
"""


def test_private_hosts_keep_one_tracker_run_and_learn_of_their_jobs_end(tmp_path):
    line = ["--nnodes=2", f"checkpoint.remote={(tmp_path / 'bucket').as_uri()}"]
    with MlflowServer() as server, ExitStack() as stack:
        env = server.variables | {"MLFLOW_TRACKING_URI": server.url, "FTRAIN_JOB_ID": "job"}
        env["FTRAIN_SECRET"] = "correct horse battery staple"

        def new_hosts(name, nodes, *tokens):
            tokens = (*line, f"--rdzv-endpoint=127.0.0.1:{free_port()}", *tokens)
            for node in nodes:
                (folder := tmp_path / f"{name}{node}").mkdir()
                options = {"env": env, "prefix": on_host(folder.name)}
                launch = launched(folder, TRACKED, *tokens, f"--node-rank={node}", **options)
                yield stack.enter_context(launch)

        (tmp_path / "slow").touch()
        first, lost, spare = new_hosts("first", range(3), "--spares=1", "recovery.in_place=true")
        # Only with the record of rank 1's set-up does the spare's script get that far.
        wait_for(lambda: "can't warm up, because it opens a run in MLflow" in first.shown)
        wait_for(lambda: list(spare.run_dir.glob("trackers/*/*.logged")))
        wait_for(lambda: len(server.steps("value")[0]) > 6)
        lost.popen.kill()
        wait_for(lambda: first.events("incident"))
        first.popen.terminate()
        assert [first.wait(), spare.wait()] == [75, 75]
        assert "Recovered in place" in first.shown
        (tmp_path / "slow").unlink()
        second = list(new_hosts("second", range(2)))
        assert [host.wait(200) for host in second] == [0, 0]
        assert server.steps("value") == [list(range(200))]
        assert read_trainers(second[1].run_dir / "checkpoints")
        history = json.loads((second[1].run_dir / "state/failure_history.json").read_text())
        assert history["node_losses"]["count"] == 1
        (late,) = new_hosts("late", [1])
        assert late.wait() == 0
        assert "this job has finished this run" in late.shown
