"""Made-up secrets, whose names and forms no word list knows, reach a job in every way."""

import os

import pytest
from framework_runs import FRAMEWORKS
from launching import launched
from s3_server import KEY, SECRET
from stored_texts import MARK, leaks

from ftrain.launch.cli import main

SCRIPT = """
import argparse, os, signal, lightning as L, torch, wandb, ftrain

parser = argparse.ArgumentParser()
parser.add_argument("--db")
parser.add_argument("--epochs", type=int)
args = parser.parse_args()
print(args)
wandb.init(config=vars(args), mode="offline")

@ftrain.cached
def find(place):
    return os.path.exists(place)

class Module(L.LightningModule):
    def __init__(self, db, login):
        super().__init__()
        self.save_hyperparameters()
        self.linear = torch.nn.Linear(4, 1)
        self.storage = os.environ["STORAGE"]

    def training_step(self, batch, index):
        if self.global_step == 5 and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.linear(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)

find(os.environ["STORAGE"])
for login in os.environ["LOGINS"].split():
    torch.manual_seed(0)
    trainer = L.Trainer(
        max_epochs=args.epochs, accelerator="cpu", logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False,
    )
    trainer.fit(Module(args.db, login), torch.utils.data.DataLoader(torch.randn(64, 4), 8))
"""


@pytest.fixture(autouse=True)
def _usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.mark.end_to_end
def test_no_secret_is_in_the_run_directory_the_bucket_or_a_report(
    tmp_path, s3, warm_imports, capsys
):
    (folder := tmp_path / "job").mkdir()
    remote = s3.uri("bucket/run").replace("://", f"://{KEY}:{SECRET}@", 1)
    tokens = "--attach", "--continue", f"checkpoint.remote='{remote}'"
    tokens += ("notify.command='true MADEUPa'",)
    env = {"STORAGE": "/MADEUPb/MADEUPc", "LOGINS": "MADEUPd", "WANDB_DIR": str(tmp_path)}
    for epochs, db in ((1, "uid=MADEUPe"), (2, "uid=MADEUPf")):
        options = {"arguments": ["--db", db, f"--epochs={epochs}"], "env": env}
        with warm_imports(*FRAMEWORKS), launched(folder, SCRIPT, *tokens, **options) as launch:
            assert launch.wait(200) == 0
    assert (folder / "killed").exists()
    assert "--db uid=MADEUPe -> --db uid=MADEUPf" in launch.shown
    assert "train.py --db uid=MADEUPf --epochs=2\n" in launch.shown  # the command for a new run

    run = str(launch.run_dir)
    assert main(["report", run, "--html", f"{run}/report.html", "--json"]) == 0
    main(["status", run, "--json"])
    assert MARK not in capsys.readouterr().out
    assert not leaks(launch.run_dir)
    assert not leaks(s3.folder / "bucket", any_mode=True)
    shared = [one for one in launch.run_dir.rglob("*") if one.stat().st_mode & 0o004]
    assert not [one for one in shared if one.is_file() and SECRET.encode() in one.read_bytes()]
    assert launch.run_dir / "events.jsonl" in shared

    assert main(["report", run]) == 0
    assert "command: train.py --db uid=MADEUPf" in capsys.readouterr().out


RAISES = """
import os, subprocess, sys, time, torch

optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1)
for _ in range(10):
    optimizer.step()
    time.sleep(0.1)
try:
    subprocess.run(["false", "--key", os.environ["SERVICE_TOKEN"], sys.argv[2]], check=True)
except subprocess.CalledProcessError as error:
    url = f"https://me:{os.environ['A']}@files.example/shard-7?signature={os.environ['B']}"
    raise RuntimeError(f"403 for {url} after {error}") from error
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize("preset", ["core", "watch"])
def test_an_exception_is_stored_without_the_secrets_that_it_quotes(tmp_path, preset, capsys):
    env = {"SERVICE_TOKEN": "MADEUPtoken", "A": "MADEUPa", "B": "MADEUPb"}
    options = {"arguments": ["--password", "MADEUPword"], "env": env}
    with launched(tmp_path, RAISES, f"preset={preset}", "--max-restarts=1", **options) as launch:
        assert launch.wait() == 1
    whole = "403 for https://me:MADEUPa@files.example/shard-7?signature=MADEUPb after"
    assert whole in launch.shown.splitlines()[-1]
    assert whole in next(launch.run_dir.glob("logs/*/attempt_1/*/stderr.log")).read_text()
    assert not leaks(launch.run_dir)
    main(["report", str(launch.run_dir), "--json"])
    stored = capsys.readouterr().out
    assert "@files.example/shard-7?" in stored
    assert MARK not in stored
