"""Each trainer gets its own saved state or none: after an edit, and in a loop of folds."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest
from framework_runs import FRAMEWORKS, JOBS, libraries_for, start_python
from launch_checks import ANY_CHECKS
from launching import FTRAIN, Launch, launched, wait_for
from s3_server import free_port
from tracker_readers import wandb_runs

from ftrain.launch.reporting.status import read_status

KEPT = "with its weights, random state and data position, although"


@pytest.mark.end_to_end
def test_one_change_between_two_launches(tmp_path, warm_imports):
    shutil.copy(JOBS / "changes_job.py", tmp_path / "train.py")
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with warm_imports(*FRAMEWORKS), start_python(tmp_path, **output) as job:
        shown = job.communicate()[0]
    assert job.returncode == 0, shown
    outcomes = json.loads((tmp_path / "outcomes.json").read_text())
    plain = {name: one["digest"] for name, one in outcomes["plain"].items()}
    assert len(set(plain.values())) == len(plain) - 1  # only the output folder changes no weight
    check_finished(outcomes["finished"], plain)
    check_unfinished(outcomes["unfinished"], plain, outcomes["stopped"]["samples"])
    assert "--logging_steps is 3, and was not set" in outcomes["typed"]["refused"]
    assert outcomes["after all"]["steps"] == [9, 10, 11, 12]  # the remedy works after the warning
    elsewhere = outcomes["elsewhere"]  # another host, day and working directory
    assert (elsewhere["digest"], elsewhere["steps"]) == (plain["nothing"], [])
    assert outcomes["rate again"]["digest"] == plain["rate"]  # with launch.run=new, as it was told
    first = outcomes["first again"]  # it was stopped, and then another experiment has trained
    assert (first["digest"], first["steps"][0]) == (plain["nothing"], 9)
    assert outcomes["alpha, unchecked"]["steps"][0] == 9
    again = outcomes["back again"]  # the first experiment's result was kept beside the second's
    assert (again["digest"], again["steps"]) == (plain["nothing"], [])


def check_finished(runs, plain):
    edits = "rate", "clipping", "alpha", "batch", "batch, accumulated", "fewer epochs"
    for name in (
        "base",
        "data",
        "epochs",
        "seed",
        "output",
        "rate, epochs",
        *edits,
    ):  # as from scratch
        assert (runs[name]["digest"], runs[name]["steps"][0]) == (plain[name], 1), name
        assert "starts a new run at step 0" in runs[name]["shown"]
        assert "resumes" not in runs[name]["shown"]
    for name in ("nothing", "base, unchecked"):
        assert (runs[name]["digest"], runs[name]["steps"]) == (plain["nothing"], []), name
    assert "although" not in runs["nothing"]["shown"]
    assert (runs["logging"]["digest"], runs["logging"]["steps"][0]) == (plain["nothing"], 1)
    assert "adapter.lora_alpha is 64, and was 8" in runs["alpha"]["shown"]
    longer = runs["epochs, continued"]
    assert (longer["digest"], longer["steps"][0]) == (plain["epochs"], 17)


def check_unfinished(runs, plain, earlier_samples):
    refused = runs.pop("base")
    assert "the frozen weights model/base_model.model.transformer.wte.weight" in refused["refused"]
    assert "launch.disabled_features=[fingerprints]" in refused["refused"]
    assert not refused["steps"]
    assert "adapter.lora_alpha is 64, and was 8" in runs.pop("alpha")["refused"]
    for name, text in {
        "rate": ": learning_rate is 0.001, and was 0.01\n  To continue that run",
        "rate, epochs": "continuing would ignore a new value",
        "seed": "the seed is 1, and was 0",
    }.items():
        assert text in runs.pop(name)["refused"], name
    for name, like in {"output, rate": "rate", "output": "nothing"}.items():
        other = runs.pop(name)
        assert (other["digest"], other["steps"][0]) == (plain[like], 1)
    ended = "batch", "fewer epochs"
    assert all(one["steps"][:1] == [9] for name, one in runs.items() if name not in ended)
    for name in ("nothing", "random base", "base, unchecked"):
        assert runs[name]["digest"] == plain["nothing"], name
    assert runs["epochs"]["digest"] == plain["epochs"]
    named = {
        "random base": "frozen weights replace other ones that the script has set up: model/",
        "data": "the dataset has changed",
        "clipping": f"{KEPT} max_grad_norm is 0.01",
        "batch": "end at epoch 1.00 of 2, without the other samples: keep ranks × batch size × "
        "accumulation at 4, or set max_steps=12",
        "smaller batch": "will end at step 24, before the end of its schedule at step 32",
    }
    for name, text in named.items():
        assert text in runs[name]["shown"], name
    assert runs["rate, overridden"]["rate"] == 0.001
    for name in ("nothing", "batch, accumulated", "batch, max_steps"):
        assert Counter(earlier_samples + runs[name]["samples"]) == dict.fromkeys(range(32), 2)
        assert "warning" not in runs[name]["shown"], name
    assert not any(KEPT in runs[name]["shown"] for name in ("nothing", "logging"))
    assert (
        f"{KEPT} num_train_epochs is 3, and was 2. To start from step 0" in runs["epochs"]["shown"]
    )


def plain_folds(folder, *arguments):
    folder.mkdir()
    shutil.copy(JOBS / "folds_job.py", folder / "train.py")
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GROUP_RANK": "0"}
    shared |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "plain"}
    with ExitStack() as stack:
        log, ranks = stack.enter_context((folder / "log").open("w")), []
        for number in "01":
            variables = shared | {"RANK": number, "LOCAL_RANK": number}
            rank = start_python(folder, *arguments, variables=variables, stdout=log, stderr=log)
            ranks.append(stack.enter_context(rank))
            stack.callback(rank.kill)
        assert [rank.wait(200) for rank in ranks] == [0, 0], (folder / "log").read_text()
    return results(folder)


def results(folder):
    """Of each fold: the digest of its weights, and whether they were freed afterwards."""
    return [json.loads((folder / f"fold{fold}.json").read_text()) for fold in range(3)]


def ftrain(*arguments):
    done = subprocess.run([*FTRAIN, *map(str, arguments)], capture_output=True, text=True)
    assert not done.stderr
    return done.stdout


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("framework", "skips", "layout"),
    [
        ("huggingface", "again", "--nproc-per-node=2"),
        ("lightning", "skip", "--nproc-per-node=2"),
        ("huggingface", "skip", "--local-nodes=2"),
        ("lightning", "again", "--nproc-per-node=2"),
    ],
)
def test_folds_end_as_without_ftrain(tmp_path, warm_imports, framework, skips, layout):
    arguments = framework, skips, "kill:0:end", "kill:1:6", "stop:2:3"
    source = (JOBS / "folds_job.py").read_text()
    with warm_imports(*libraries_for(framework)):
        expected = plain_folds(tmp_path / "plain", framework, skips)
        options = {"arguments": arguments, "checks": ["unchecked", "exact"]}
        with launched(tmp_path, source, "--attach", layout, **options) as first:
            assert first.wait(240) == 75
        status = read_status(first.run_dir)
        with Launch(tmp_path, "--attach", layout, arguments=arguments) as second:
            assert second.wait(240) == 0
    assert results(tmp_path) == expected
    trained = Counter(one for one in (tmp_path / "steps").read_text().split() if "end" not in one)
    assert len(trained) == 24
    assert {step for step, count in trained.items() if count > 1} <= {"1:4", "1:5", "1:6"}
    assert ("training has already ended" in second.shown) == (skips == "again")
    saved = status.past.durable_step
    assert f"resumes at step {saved - 16} from the checkpoint" in second.shown
    summary = r"summary: {} steps? in .*, up to step {}"
    assert re.search(summary.format(saved, f"{saved - 16} of the last trainer;"), first.shown)
    assert re.search(summary.format(24 - saved, "8;"), second.shown)
    assert "; 8 steps completed by trainer 3;" in ftrain("status", first.run_dir)
    assert "Check: restored" in second.shown
    found = [(one.first_step, one.checkpoint_step, one.finished) for one in status.trainers]
    assert found == [(0, 8, True), (8, 16, True), (16, -1, False)]
    listed = ftrain("checkpoints", "list", first.run_dir)
    for fold in range(3):
        assert f"step 8 of trainer {fold + 1} (Trainer, fold={fold}, output " in listed
    for command in ("status", "report"):
        assert "finished, steps 0 to 8 (stored as 8 to 16)" in ftrain(command, first.run_dir)


STAGES = """
import os, signal, sys, time, torch, transformers

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.head = torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.Linear(4, 1)

    def forward(self, x):
        return {"loss": self.head(self.base(x)).square().mean()}

class Stop(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print("step", args.output_dir, state.global_step, flush=True)
        if f"{args.output_dir}:{state.global_step}" == open("stop").read():
            os.kill(os.getppid(), signal.SIGUSR1)
            time.sleep(1)

def train(model, out, steps):
    arguments = transformers.TrainingArguments(
        out, use_cpu=True, max_steps=steps, report_to="none", disable_tqdm=True,
        save_strategy="no", lr_scheduler_type="constant", learning_rate=0.01,
    )
    rows = [{"x": x} for x in torch.arange(256.0).view(64, 4).sin() * len(out)]
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Stop()]).train()

torch.manual_seed(0)
model = Net()
model.base.load_state_dict(torch.load(sys.argv[1], weights_only=True))
train(model, "first", int(sys.argv[2]))
train(model, "second", 6)
print("WEIGHTS", model.head.weight.tolist())
"""


@pytest.fixture
def stages(tmp_path, warm_imports):
    import torch

    for name in "ab":
        torch.save(torch.nn.Linear(4, 4).state_dict(), tmp_path / name)
    (tmp_path / "train.py").write_text(STAGES)

    def launch(*arguments, code=0, attach=("--attach",), stop=""):
        (tmp_path / "stop").write_text(stop)
        with Launch(tmp_path, *attach, arguments=arguments, checks=ANY_CHECKS) as found:
            assert found.wait() == code
        return found.shown

    with warm_imports(*FRAMEWORKS):
        yield launch


def weights(shown):
    return shown.partition("WEIGHTS")[2].splitlines()[0]


@pytest.mark.end_to_end
def test_a_launch_that_would_not_use_the_saved_state_says_so(stages):
    stages("a", "6", stop="first:3", code=75)
    refused = stages("b", "6", code=2)
    assert " -> b 6; the frozen weights model/base.weight" in refused
    assert "step first" not in refused
    unattached = stages("a", "6", attach=())
    warning = unattached.index("The run had --attach: stop this launch, and add that to resume")
    assert warning < unattached.index("step first 2")
    assert "resumes at" not in refused + unattached
    assert "continues the run" not in refused
    assert "no step was trained" not in unattached


@pytest.mark.end_to_end
def test_a_later_stage_follows_the_weights_of_the_one_before(tmp_path, stages):
    def plain(*arguments):
        return weights(subprocess.check_output([sys.executable, "train.py", *arguments], **run))

    run = {"cwd": tmp_path, "text": True, "stderr": subprocess.DEVNULL}
    stages("a", "6", stop="second:3", code=75)
    for manifest in (tmp_path / "run" / "checkpoints").glob("*/6.json"):
        manifest.unlink()
    lost = stages("a", "6")  # the first stage trains again, and the second one continues
    assert "because it has no checkpoint" in lost
    assert ("step first 1" in lost, "step second 1" in lost) == (True, False)
    assert weights(lost) == plain("a", "6")
    # Now the second one's result is outdated.
    longer = stages("a", "8", attach=("--attach", "--continue"))
    assert ("step first 6" in longer, "step second 1" in longer) == (False, True)
    assert weights(longer) == plain("a", "8")
    again = stages("a", "8")
    assert ("step first" in again, "step second" in again) == (False, False)
    assert weights(again) == weights(longer)
    assert "already complete at step 6 of the last trainer, so no step was trained" in again
    assert "resumes" not in again


def files_in(folder):
    """TensorBoard's thread may still create an event file, without values, as the ranks end."""
    files = (path for path in folder.rglob("*") if path.is_file() and "tfevents" not in path.name)
    return {path: path.read_bytes() for path in files}


@pytest.mark.end_to_end
def test_a_second_experiment_has_its_own_folder_and_run_and_the_first_resumes(
    tmp_path, warm_imports, monkeypatch
):
    def launch(name, lr, alpha, code=0):
        arguments = f"+name={name}", f"+lr={lr}", f"+alpha={alpha}"
        options = {"arguments": arguments, "checks": ANY_CHECKS}
        with Launch(tmp_path, "--attach", "--nproc-per-node=2", **options) as found:
            assert found.wait(240) == code
        return found.shown

    for name in ("CACHE", "CONFIG", "DATA"):
        monkeypatch.setenv(f"WANDB_{name}_DIR", str(tmp_path / "home"))
    monkeypatch.setenv("WANDB_MODE", "offline")
    shutil.copy(JOBS / "hydra_job.py", tmp_path / "train.py")
    with warm_imports(*libraries_for("lightning")):
        with monkeypatch.context() as patch:
            patch.setenv("STOP_AT", "3")
            launch("a", 0.1, 1, code=75)
        (first,) = tmp_path.glob("outputs/*/*")
        before = files_in(first)

        refused = launch("a", 0.1, 4, code=2)
        assert "): +alpha=1 -> +alpha=4; the variable STOP_AT is not set, and was 3\n" in refused
        assert files_in(first) == before

        anew = launch("b", 0.01, 1)
        assert anew.count("running the script again") == 1
        assert "+lr=0.1 -> +lr=0.01" in anew
        assert "restarting" not in anew
        assert "resume" not in anew
        assert files_in(first) == before
        (second,) = set(tmp_path.glob("outputs/*/*")) - {first}
        finished = files_in(second)

        resumed = launch("a", 0.1, 1)
    assert "from the checkpoint of run 1 (output outputs/" in resumed
    assert files_in(second) == finished
    assert set(tmp_path.glob("outputs/*/*")) == {first, second}
    assert [(one / "result.txt").read_text()[0] for one in (first, second)] == ["a", "b"]
    assert "+lr=0.01" in (second / ".hydra" / "overrides.yaml").read_text()
    steps = [[row["step"] for row in rows] for rows in wandb_runs(tmp_path).values()]
    assert steps == [list(range(1, 9))] * 2


SESSION = """
import argparse, os, pathlib, time, torch, ftrain

parser = argparse.ArgumentParser()
parser.add_argument("--output_dir")
parser.add_argument("--lr", type=float, default=0.1)
parser.add_argument("--steps", type=int, default=12)
args = parser.parse_args()

def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), args.lr)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 1 - n / args.steps)
    return model, optimizer, scheduler

def train_step(step, model, optimizer, scheduler):
    (model(torch.arange(4.0).cos() * step) - 1).square().sum().mul(0.01).backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()

def wait_for_stop(session):
    pathlib.Path("waiting").touch()
    while not session.stopping:
        time.sleep(0.01)

torch.distributed.init_process_group("gloo")
net, optimizer, scheduler = build()
model = torch.nn.parallel.DistributedDataParallel(net)
session = ftrain.Session(
    model=model, optimizer=optimizer, scheduler=scheduler, total_steps=args.steps
)
for step, _ in session.steps():
    print("trains", step, flush=True)
    train_step(step, model, optimizer, scheduler)
    if step == 4 and os.path.exists("stop"):
        wait_for_stop(session)
plain = build()
for step in range(args.steps):
    train_step(step, *plain)
assert torch.equal(net.weight, plain[0].weight)
"""


@pytest.mark.end_to_end
def test_a_sessions_runs_are_kept_apart_and_the_printed_commands_go_on(tmp_path):
    def launch(*tokens, arguments, **options):
        options = {"arguments": arguments.split(), "checks": ANY_CHECKS} | options
        return Launch(tmp_path, "--nproc-per-node=2", *tokens, **options)

    def run_printed(command):
        with Launch(tmp_path, *shlex.split(command)[2:], **as_typed) as found:
            assert found.wait() == 0
        return found.shown

    as_typed = {"script": None, "run_dir": None, "settings": (), "checks": ANY_CHECKS}
    (tmp_path / "train.py").write_text(SESSION)
    (tmp_path / "stop").touch()
    with launch(arguments="--output_dir long") as first:
        wait_for((tmp_path / "waiting").exists, 120)
        first.popen.send_signal(signal.SIGINT)
        assert first.wait() == 75
    (tmp_path / "stop").unlink()
    stopped_at = int(re.search(r"with step (\d+) saved", first.shown)[1])

    with launch(arguments="--output_dir long --lr 0.5") as refused:
        assert refused.wait() == 2
    assert "trains" not in refused.shown
    why, differs, *_ = lines = refused.shown[refused.shown.index("ftrain: this l") :].splitlines()
    assert why == "ftrain: this launch is refused, because continuing would ignore a new value."
    assert differs.endswith("run 1 (output long): --lr 0.5 (new); optimizer.lr is 0.5, and was 0.1")
    commands = [one for one in lines if "ftrain launch" in one]
    assert [one.split()[2] for one in commands] == ["--continue", "--new"]
    assert all(one.startswith("    ftrain") and one.endswith(" --lr 0.5") for one in commands)
    assert lines[-1] == commands[-1]
    assert "incident" not in refused.shown
    assert read_status(refused.run_dir).incidents.lines() == []
    assert not refused.events("failed_start")

    # A drill counts the new run's steps, although the script has first got the other run's state.
    drill = "faults=kill_rank", "faults.at_step=4", "notify.command=tee -a notified"
    with launch(*drill, arguments="--output_dir short --steps 8") as short:
        assert short.wait() == 0
    kept = f"Run 1 (output long) is kept, unfinished at step {stopped_at}"
    assert short.shown.index(kept) < short.shown.index("trains 0")
    assert kept in short.messages[-1]
    assert re.search(r"step [45]: rank \d .*SIGKILL", short.shown)
    assert "summary: 8 steps in" in short.shown
    assert max(map(int, re.findall(r"\bstep (\d+)", short.shown))) == 8
    sent = (tmp_path / "notified").read_text()
    assert sent.count('"left_behind"') == 1

    resumed = run_printed(re.search(r"`(ftrain launch .*?)`", short.messages[-1])[1])
    assert f"resumes at step {stopped_at} from the checkpoint of run 1" in resumed
    assert re.findall(r"rank0\] trains (\d+)", resumed) == list(map(str, range(stopped_at, 12)))
    anew = run_printed(commands[1])
    assert "trains 0" in anew
    assert "found several saved runs; whether to" not in anew  # it has --new
    size, prune = re.search(
        r"kept: (.*) of checkpoints of runs 1-2\. .*: ftrain (.*)\n$", anew
    ).groups()
    assert f"of {size} deleted" in ftrain(*shlex.split(prune))
    status = ftrain("status", first.run_dir)
    assert ("kept:" in status, "pinned" in status) == (False, False)
    assert status.endswith("no checkpoint is left of runs 1-2\n")


REPLACED_DATA = """
import os, pathlib, signal, sys, torch, ftrain

def loader():
    rows = torch.arange(64.0).view(16, 4).sin() * float(pathlib.Path("data").read_text())
    return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows), 2)

def after_step(step):
    if step == 7 and pathlib.Path("data").read_text() == "1":
        pathlib.Path("data").write_text("2")
        os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if sys.argv[1] == "session":
    session = ftrain.Session(model=model, optimizer=optimizer, data=loader(), total_steps=12)
    for step, (x,) in session.steps():
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        after_step(step)
else:
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            after_step(self.global_step)
            return self.model(batch[0]).square().mean()

        def configure_optimizers(self):
            return optimizer

        def train_dataloader(self):
            return loader()

    module = Module()
    module.model = model
    trainer = lightning.Trainer(max_steps=12, logger=False, enable_checkpointing=False)
    ftrain.attach(trainer)
    trainer.fit(module)
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize("loop", ["session", "lightning"])
def test_data_that_is_replaced_before_a_restart_stays_in_the_history(tmp_path, warm_imports, loop):
    (tmp_path / "data").write_text("1")
    options = {"arguments": [loop], "checks": ANY_CHECKS}
    libraries = libraries_for("lightning")
    with warm_imports(*libraries), launched(tmp_path, REPLACED_DATA, **options) as first:
        assert first.wait() == 0
    history = "in this run, the first 6 steps had other data"
    assert f"\n  {history}\n  for a new run from step 0: ftrain launch --new " in first.shown
    exported = ftrain(
        "checkpoints", "export", "--to=torch", "--json", first.run_dir, tmp_path / "x"
    )
    assert json.loads(exported)["changes"] == ["the first 6 steps had other data"]
    assert ftrain("status", first.run_dir).endswith(f"\n{history}\n")
