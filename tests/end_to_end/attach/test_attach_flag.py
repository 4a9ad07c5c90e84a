"""``ftrain launch --attach``, mostly on the example's small trainer."""

import os
import re
import sys

import pytest
from acme_package import install_acme
from framework_runs import FRAMEWORKS
from launching import launched, run_launch

from ftrain.testing import verify

# It imports its trainer late, overrides fit() twice, and trains a second trainer.
PROGRAM = """
import os, signal, sys
from pathlib import Path

def kill_once(name):
    if "kills" in sys.argv and os.environ["RANK"] == "1" and not Path(name).exists():
        Path(name).touch()
        os.kill(os.getpid(), signal.SIGKILL)

def main():
    import acme_trainer, torch

    class Announcing:
        def fit(self):
            self.calls += 1
            return super().fit()

    class Mixed(Announcing, acme_trainer.Trainer):
        calls = 0

    class Killed(Mixed):
        def fit(self):
            self.optimizer.register_step_pre_hook(self.before_update)
            return super().fit()

        def before_update(self, optimizer, *_):
            if any(state["step"] == 8 for state in optimizer.state.values()):
                kill_once("killed")

    first, second = acme_trainer.build(Killed), acme_trainer.build(Mixed)
    torch.manual_seed(1)
    first.fit()
    kill_once("trained")
    torch.distributed.barrier()
    torch.manual_seed(2)
    second.fit()
    weights = [one.model.module[0].weight.sum().item() for one in (first, second)]
    Path(f"result{os.environ['RANK']}").write_text(repr([first.calls, first.mean_loss, weights]))
    torch.distributed.barrier()
"""


def restores(launch):
    return [one["formation"]["restore"]["level"] for one in launch.events("formation")]


@pytest.mark.end_to_end
def test_a_command_on_two_nodes_ends_as_without_kills(tmp_path, monkeypatch):
    folder = tmp_path / "bin"
    folder.mkdir()
    install_acme(folder, version="2.1")
    (folder / "acme-train").write_text(f"#!{sys.executable}\n{PROGRAM}\nmain()\n")
    (folder / "acme-train").chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    run_launch(folder, "--nproc-per-node=2", script="acme-train")
    options = "--attach", "--local-nodes=2", "launch.preload_imports=false"
    with launched(
        tmp_path, "", *options, "acme-train", "kills", checks=["exact", "unchecked"]
    ) as launch:
        assert launch.wait() == 0
        assert [level == "fresh" for level in restores(launch)] == [True, False, False]
        for name in ("result0", "result1"):
            assert (tmp_path / name).read_text() == (folder / name).read_text()
        assert launch.shown.count("acme 2.1 is newer than the tested versions") == 1
        assert launch.shown.count("trainer 2 (Mixed) starts at step 0") == 1
        assert "found no trainer" not in launch.shown


OWN_CALL = """
import os, signal, sys, torch, acme_trainer, ftrain

class Updates:
    count = 0
    def state_dict(self): return {"count": self.count}
    def load_state_dict(self, state): self.count = state["count"]

def count(*_):
    updates.count += 1
    if updates.count == 9 and not os.path.exists("output"):
        os.mkdir("output")
        os.kill(os.getpid(), signal.SIGKILL)

if os.path.exists("output") and "--overwrite" not in sys.argv:
    raise ValueError("the output directory already exists")
trainer, updates = acme_trainer.build(), Updates()
trainer.optimizer.register_step_post_hook(count)
ftrain.attach(trainer, updates=updates).fit()
print("updates:", updates.count)
"""


@pytest.mark.end_to_end
def test_a_script_that_attaches_by_itself_and_refuses_its_output_directory(tmp_path):
    install_acme(tmp_path)
    with launched(tmp_path, OWN_CALL, "--attach", "--max-restarts=1") as launch:
        assert launch.wait() == 1
        assert launch.shown.count("has failed before its trainer could resume") == 1
        assert "arguments differ" not in launch.shown
    with launched(
        tmp_path, OWN_CALL, "--continue", "--attach", "train.py", "--overwrite"
    ) as launch:
        assert launch.wait() == 0
        assert "arguments differ from the last launch: --overwrite" in launch.shown
        assert restores(launch)[-1] == "durable"
        assert "updates: 16" in launch.shown
        assert "not attached" not in launch.shown


@pytest.mark.end_to_end
def test_verify_of_a_module(tmp_path, monkeypatch):
    install_acme(tmp_path)
    monkeypatch.chdir(tmp_path)
    result = verify(["--attach", "-m", "acme_trainer"], steps=6)
    assert result.exact, result


NO_TRAINER = """
import os, subprocess, sys, torch, ftrain
from accelerate.commands.launch import launch_command, launch_command_parser
from torch.distributed.run import main

optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
for _ in range(4):
    optimizer.step()
assert subprocess.check_output("echo $A", shell=True, env={b"A": b"b"}) == b"b\\n"
assert os.system("exit 3") == 3 << 8
for start in (
    lambda: subprocess.run(["torchrun", "--nproc_per_node", "2", "a.py", "--size", "1"]),
    lambda: os.system("X=1 deepspeed --num_gpus=4 b.py"),
    lambda: os.execv("accelerate", ["accelerate", "launch", "-m", "c", "c.yaml"]),
    lambda: launch_command(launch_command_parser().parse_args(["--num_processes=1", "e.py"])),
    lambda: main(["--nproc-per-node=3", "d.py"]),
    lambda: os.execv(sys.executable, [sys.executable, "f.py"]),
):
    try:
        start()
    except ftrain.UsageError as error:
        print(error)
subprocess.run([sys.executable, "acme_trainer.py"])
"""


@pytest.mark.end_to_end
def test_a_rank_that_starts_launchers_and_a_trainer_in_a_child(tmp_path, warm_imports):
    install_acme(tmp_path)
    options = "--attach", "launch.threads_per_rank=1"
    with (
        warm_imports(*FRAMEWORKS),
        launched(tmp_path, NO_TRAINER, *options, arguments=["a b"]) as launch,
    ):
        assert launch.wait() == 2
        assert launch.shown.count("--attach has found no trainer, and the program's") == 1
        refused = re.findall(r"starts (.*), which .* --attach python train.py 'a b'", launch.shown)
        assert list(dict.fromkeys(refused)) == [
            *("torchrun", "deepspeed", "accelerate launch", f"{sys.executable} through exec"),
            "acme_trainer's Trainer in a child process",
        ]
        assert [refused.count(name) for name in ("torchrun", "accelerate launch")] == [2, 2]
        assert "mean loss" not in launch.shown


@pytest.mark.end_to_end
def test_a_program_that_ends_without_a_trainer(tmp_path):
    with launched(tmp_path, "print('done')", "--attach") as launch:
        assert launch.wait() == 0
        assert "found no trainer in this process, so nothing was protected" in launch.shown


UNPROTECTED = """
import os, signal, torch, transformers

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).mean()}

arguments = transformers.TrainingArguments("output", use_cpu=True, max_steps=4, save_strategy="no")
transformers.Trainer(Net(1, 1), arguments, train_dataset=[{"x": torch.ones(1)}]).train()
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.end_to_end
def test_a_launch_without_the_flag_suggests_it_once(tmp_path, warm_imports):
    option = "launch.threads_per_rank=1"
    with warm_imports(*FRAMEWORKS), launched(tmp_path, UNPROTECTED, option) as launch:
        assert launch.wait() == 0
        assert len(restores(launch)) == 2
        assert launch.shown.count("Trainer trains without snapshots") == 1
