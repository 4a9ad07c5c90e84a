"""Stores the runs of stored_job.py with whichever ftrain is on the path.

    PYTHONPATH=CHECKOUT_OF_A_RELEASE python tests/compat/store_run.py NEW_FOLDER KIND...

Each folder of releases/ was made this way from the commit that names it. Never regenerate one with
newer code: a new release gets a new folder. Checkpoint files are copied byte for byte. In the other
files, the working directory, the host's name and boot id, and the job's secret are replaced. Large
files are then gzipped, and so is a run's .gitignore, which would hide the run from git.

A checkpoint names the job's working directory, so the jobs run in ``STORED_IN`` on every machine.
"""

import gzip
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

JOB = Path(__file__).with_name("stored_job.py")
RELEASES = Path(__file__).with_name("releases")
FTRAIN = ("-m", "ftrain.launch.cli")
LAUNCH_OPTIONS = {
    "session": "--nproc-per-node 2",
    "kept": "--nproc-per-node 2",
    "attach": "--attach",
    "unsaved": "--nproc-per-node 1",
    # On two nodes, so that each writes half of the replicated state.
    "frozen": "--local-nodes 2 --nproc-per-node 1",
    # Stopped while the average of one fragment is pending. Quantisation would amplify the
    # rounding differences between CPUs.
    "diloco": "--replica-groups 2 diloco=streaming diloco.inner_steps=18 diloco.fragments=2"
    " diloco.overlap_steps=7 diloco.bits=32 fleet.groups_min=2 fleet.silence_s=30",
    # Direct uploads. The server is in AWS_ENDPOINT_URL, so its port is in no stored file.
    "bucket": "--nproc-per-node 2 spot=other checkpoint.remote=s3://bucket/checkpoints",
    "float8": "--nproc-per-node 2",
    "packed": "--nproc-per-node 2",
    "stages": "--nproc-per-node 4",
}
LAYOUTS = ("float8", "packed", "stages")
WITH_KILL = ("session", "kept", "frozen")
KILL = ("faults=kill_rank", "faults.at_step=5", "faults.rank=1")
STOP_STEP = "20"
WORKING_DIRECTORY = "WORKING_DIRECTORY"
HOST = "example-host"
STORED_IN = Path("/tmp/example-run")
ONE_CPU_RANK = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "DS_ACCELERATOR": "cpu"}
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")  # how a fleet tells hosts apart
WITH_PATHS = ("logs", "handoff-launch")  # left out, because they name the libraries' files
OWNER = "owner.json"  # is among a bucket's checkpoints, and names the job's host
PLAIN_BYTES_MAX = 60_000


def launch_command(kind, *overrides):
    options = LAUNCH_OPTIONS[kind].split()
    command = [sys.executable, *FTRAIN, "launch", "--run-dir", "run", *options, *overrides]
    return [*command, JOB.name, kind]


def replace_in_files(folder, replacements):
    for path in folder.rglob("*"):
        of_checkpoint = "checkpoints" in path.relative_to(folder).parts and path.name != OWNER
        if path.is_file() and not of_checkpoint:
            content = path.read_bytes()
            for old, new in replacements.items():
                content = content.replace(old.encode(), new.encode())
            path.write_bytes(content)


def store_undisturbed(kind, folder):
    with tempfile.TemporaryDirectory() as name:
        shutil.copy(JOB, name)
        subprocess.run(launch_command(kind), cwd=name, check=True)
        shutil.copy(Path(name, "final-0.json"), folder / "undisturbed.json")


def store_launch(kind, folder, env=None):
    command = launch_command(kind, *(KILL if kind in WITH_KILL else ()))
    with subprocess.Popen([*command, STOP_STEP], cwd=folder, env=env) as launch:
        while not (folder / "stop-me").exists():
            assert launch.poll() is None
            time.sleep(0.01)
        launch.terminate()
        assert launch.wait() == 75
    (folder / "stop-me").unlink()
    if kind == "kept":
        rollback = ("checkpoints", "rollback", "run", "--step", "21", "--skip", "30:32")
        subprocess.run([sys.executable, *FTRAIN, *rollback], cwd=folder, check=True)
    secrets = {json.loads(path.read_text())["secret"] for path in folder.rglob("job.json")}
    secrets.add(BOOT_ID.read_text().strip())
    replacements = {
        str(folder): WORKING_DIRECTORY,
        sys.executable: "python",
        json.dumps(socket.gethostname()): json.dumps(HOST),
        f'"{socket.gethostname()} pid:': f'"{HOST} pid:',  # the name of a pid namespace
        f" on {socket.gethostname()}, pid ": f" on {HOST}, pid ",  # the owner of a bucket's prefix
    }
    replace_in_files(folder, replacements | {secret: "0" * len(secret) for secret in secrets})


def store_bucket(folder):
    """Only the objects, in served/bucket. The run directory vanishes with its machine."""
    sys.path.append(str(Path(__file__).parents[1] / "support/hosts"))
    from s3_server import ENVIRONMENT, S3Server, endpoint_of

    (folder / "served/bucket").mkdir(parents=True)
    server = S3Server(folder / "served")
    server.start()
    try:
        endpoint = {"AWS_ENDPOINT_URL": endpoint_of(server.uri("bucket"))}
        store_launch("bucket", folder, os.environ | ENVIRONMENT | endpoint)
    finally:
        server.kill()
    assert not list((folder / "run").rglob("*.seg")), "the uploads were not direct"
    shutil.rmtree(folder / "run")


def store_log(run, folder):
    """A run's event log alone, with the report of it."""
    folder.mkdir()
    for name in ("events.jsonl", "run.json"):
        shutil.copy(run / name, folder)
    report = subprocess.check_output([sys.executable, *FTRAIN, "report", "."], cwd=folder)
    (folder / "report.txt").write_bytes(report)


def compress_files(folder):
    for path in list(folder.rglob("*")):
        if path.name == ".gitignore" or (path.is_file() and path.stat().st_size > PLAIN_BYTES_MAX):
            Path(f"{path}.gz").write_bytes(gzip.compress(path.read_bytes(), mtime=0))
            path.unlink()


@contextmanager
def working_directory():
    STORED_IN.mkdir()
    try:
        yield STORED_IN
    finally:
        shutil.rmtree(STORED_IN)


def main(target, kinds):
    for kind in kinds:
        with working_directory() as folder:
            shutil.copy(JOB, folder)
            if kind == "bucket":
                store_bucket(folder)
            elif kind in LAUNCH_OPTIONS:
                store_launch(kind, folder)
            else:
                command = [sys.executable, JOB.name, kind, STOP_STEP]
                subprocess.run(command, cwd=folder, env=os.environ | ONE_CPU_RANK, check=True)
            if kind in ("diloco", *LAYOUTS):
                store_undisturbed(kind, folder)
            compress_files(folder)
            # DeepSpeed puts a copy of its own zero_to_fp32.py beside the tags.
            ignored = shutil.ignore_patterns("*.py", "__pycache__", "restored-*", *WITH_PATHS)
            shutil.copytree(folder, target / kind, ignore=ignored)
        if kind in ("frozen", "kept"):
            store_log(target / kind / "run", target / "log")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
