"""Installs training tools beside ftrain, and checks that each recovers from a kill.

A tool's own command is the reference. The same command behind `ftrain launch --attach` loses a
rank, and has to end with the same weights, files and logs. Trainers without an adapter get the
faults of plain.py instead. See CONTRIBUTING.md.
"""

import argparse
import importlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from dataclasses import replace
from pathlib import Path

import plain
from tool import PlainTool, json_lines

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[1]
LAUNCH = ("ftrain", "launch", "--run-dir", "run")
FAULT = ("faults=kill_rank", "faults.at_step=5")
OFFLINE = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "DO_NOT_TRACK": "1",
    "AXOLOTL_DO_NOT_TRACK": "1",
    "WANDB_MODE": "disabled",
}
TIMEOUT_S = 1200
STOPPED = 75
_ALARM = re.compile(
    r"ftrain.*(?:may differ|has changed|no snapshot holds|has failed on rank|not saved).*"
)
_VARYING = re.compile(r"\d{8}-\d{6}|\w{3}\d\d_\d\d-\d\d-\d\d|(?<=tfevents).*")  # in file names


class Failure(Exception):
    pass


def known_tools():
    modules = (importlib.import_module(path.stem) for path in sorted(HERE.glob("tool_*.py")))
    return {tool.name: tool for module in modules for tool in module.TOOLS}


def call(command, log, stop_when=None, **options):
    """Returns the command's output, which is also in the file ``log``.

    Once ``stop_when()`` is true, the command gets SIGTERM and has to end with ftrain's code for it.
    """
    command, expected = list(map(str, command)), STOPPED if stop_when else 0
    print(f"  {shlex.join(command)}", flush=True)
    with log.open("w") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, **options
        )
    deadline = time.monotonic() + TIMEOUT_S
    while (code := process.poll()) is None:
        if time.monotonic() > deadline:
            process.terminate()  # unlike a kill, this lets a launcher end its ranks
            raise Failure(f"no end after {TIMEOUT_S} s: see {log}")
        if stop_when and stop_when():
            process.terminate()
            stop_when = None
        time.sleep(0.05)
    if code != expected:
        raise Failure(f"exit code {code}: see {log}")
    return log.read_text(errors="replace")


def install(tool, environment, python, logs):
    uv = os.environ.get("UV", "uv")
    if not environment.exists():
        call([uv, "venv", "--python", python, environment], logs / "venv.log")
    packages = [f"torch=={tool.torch}", *tool.requirements, "--editable", CHECKOUT]
    call([uv, "pip", "install", "--python", environment, *packages], logs / "install.log")


def variables_for(tool, environment, folder):
    devices = ",".join(map(str, range(tool.gpus)))
    return {
        **os.environ,
        **OFFLINE,
        "PATH": f"{environment / 'bin'}:{os.environ['PATH']}",
        "HF_HOME": str(folder / "cache"),  # also hides the user's default config of Accelerate
        "MODELSCOPE_CACHE": str(folder / "cache"),
        "CUDA_VISIBLE_DEVICES": devices and os.environ.get("CUDA_VISIBLE_DEVICES", devices),
        "EMULATED_GPU_VENV": os.environ.get("EMULATED_GPU_VENV", str(environment)),
        # Local nodes all take GPU 0, and --share-gpu would rule out the verdict of slowness.
        "NCCL_MULTI_RANK_GPU_ENABLE": "1",
        **tool.variables,
    }


def train(tool, environment, folder, command, stop=False):
    """Run ``command`` in a new copy of the inputs, and return its output.

    With ``stop``, it is stopped at the tool's first checkpoint and run again.
    """
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(folder.with_name("inputs"), folder, symlinks=True)
    # Each local node of a PlainTool takes GPU 0, which only the emulator allows.
    emulated = tool.gpus and (isinstance(tool, PlainTool) or not Path("/dev/nvidiactl").exists())
    emulator = [CHECKOUT / "tests/gpu/emulator/run"] if emulated else []
    command, shown = [*emulator, *command], ""
    options = {"cwd": folder, "env": variables_for(tool, environment, folder)}
    if stop:
        log = folder.with_suffix(".first.log")
        shown = call(command, log, lambda: any(folder.glob(f"out/**/{tool.weights}")), **options)
    return shown + call(command, folder.with_suffix(".log"), **options)


def write_inputs(tool, environment, folder):
    shutil.rmtree(folder, ignore_errors=True)
    for name, text in tool.files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    folder.mkdir(exist_ok=True)
    variables = variables_for(tool, environment, folder)
    for script in filter(None, ("inputs.py", tool.prepare)):
        call(["python", HERE / script], folder.with_suffix(".log"), cwd=folder, env=variables)


def tensor_bytes(path):
    """Of a file from torch.save, only the tensors: equal values can be pickled in several ways."""
    if not zipfile.is_zipfile(path):
        return path.read_bytes()
    with zipfile.ZipFile(path) as file:
        return b"".join(file.read(name) for name in file.namelist() if "/data/" in name)


def matches(pattern, path):
    return list(dict.fromkeys(re.findall(pattern, path.read_text(errors="replace"))))


def results(tool, out):
    """For each file and folder, what must be equal in both runs."""
    found = {}
    for path in out.rglob("*"):
        content = None
        if path.is_symlink():
            content = str(path.readlink())
        elif path.match(tool.weights):
            content = tensor_bytes(path)
        elif fields := tool.json_logs.get(path.name):
            rows = (row for row in json_lines(path) if row.keys() & fields)
            content = [[row.get(name) for name in fields] for row in rows]
        elif pattern := tool.text_logs.get(path.name):
            content = matches(pattern, path)
        elif path.name == "trainer_state.json":
            history = json.loads(path.read_text())["log_history"]
            content = [(row["step"], row.get("loss"), row.get("grad_norm")) for row in history]
        found[_VARYING.sub("*", str(path.relative_to(out)))] = content
    return found


def differences(tool, reference, attached):
    expected, found = results(tool, reference / "out"), results(tool, attached / "out")
    for name, pattern in tool.text_logs.items():
        # It copies the terminal. In axolotl's own run, a late rank may delete the first one's file.
        if expected.get(name) == []:
            expected[name] = matches(pattern, reference.with_suffix(".log"))
    for name in (tool.weights, *tool.json_logs, *tool.text_logs):
        if not any(content and Path(path).match(name) for path, content in expected.items()):
            yield f"the tool's own command has written nothing to {name}"
    for name in sorted({*expected, *found}):
        if name not in found or name not in expected:
            yield f"{name} is {'missing' if name in expected else 'extra'}"
        elif found[name] != expected[name]:
            binary = isinstance(found[name], bytes)
            yield f"{name} differs" + ("" if binary else f": {found[name]}, not {expected[name]}")


def recovery_problems(run_dir):
    incidents = [one for one in json_lines(run_dir / "events.jsonl") if one["kind"] == "incident"]
    if len(incidents) != 1:
        yield f"{len(incidents)} recoveries instead of one"
    for incident in incidents:
        print(f"  {incident['text']}")
        if not incident["restore"]["version"]:
            yield "the job has started again from step 0"
        if incident["check"] != "exact":
            yield f"the restart check says {incident['check']}: {incident['check_reason']}"


def resume_problems(run_dir):
    resumes = [one for one in json_lines(run_dir / "events.jsonl") if one["kind"] == "resume"]
    if len(resumes) != 1:
        yield f"{len(resumes)} resumes instead of one"
    for resume in resumes:
        print(f"  {resume['text']}")
        if resume["check"] != "restored":
            yield f"the resume's check says {resume['check']}: {resume['check_reason']}"


def attached_problems(tool, environment, reference, options):
    attached = reference.with_name("attached")
    launch = [*LAUNCH, *(() if options.stop else FAULT), *options.set]
    arguments = shlex.split(tool.attached or f"--attach {tool.command}")
    shown = train(tool, environment, attached, [*launch, *arguments], options.stop)
    problems = [*(resume_problems if options.stop else recovery_problems)(attached / "run")]
    problems += [f"false alarm: {line}" for line in _ALARM.findall(shown)]
    return [*problems, *differences(tool, reference, attached)]


def plain_problems(tool, environment, reference, options):
    folder = reference.with_name("plain")
    if tool.gpus:  # a node has one: NCCL's barrier would choose among more by the global rank
        tool = replace(tool, variables={**tool.variables, "CUDA_VISIBLE_DEVICES": "0"})
    launch = [*LAUNCH, *plain.OPTIONS, *options.set, *shlex.split(tool.launch)]
    shown = train(tool, environment, folder, launch)
    return [*plain.problems(tool, folder, shown), *plain.differences(tool, reference, folder)]


def check(tool, options):
    environment = options.folder / (tool.environment or tool.name)
    folder = options.folder / "runs" / tool.name
    reference = folder / "reference"
    folder.mkdir(parents=True, exist_ok=True)
    if not options.reuse or not (folder / "complete").exists():
        (folder / "complete").unlink(missing_ok=True)
        install(tool, environment, options.python, folder)
        write_inputs(tool, environment, folder / "inputs")
        train(tool, environment, reference, shlex.split(tool.command))
        (folder / "complete").touch()
    if isinstance(tool, PlainTool):
        problems = plain_problems(tool, environment, reference, options)
    else:
        problems = attached_problems(tool, environment, reference, options)
    if problems:
        raise Failure("".join(f"\n  {problem}" for problem in problems))


def main():
    tools = known_tools()
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="TOOL", help=f"default: {' '.join(tools)}")
    add(
        "--folder",
        type=lambda path: Path(path).resolve(),
        default=Path(tempfile.gettempdir(), "ftrain-tools"),
        help="for the environments and runs; default: %(default)s",
    )
    add("--python", default="3.14", help="a version or a path, for uv; default: %(default)s")
    add("--reuse", action="store_true", help="keep an earlier call's environment and reference")
    add("--stop", action="store_true", help="instead of a kill, stop the job and launch it again")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for ftrain")
    options = parser.parse_args()
    if unknown := sorted({*options.names} - {*tools}):
        parser.error(f"unknown tool {unknown[0]}: choose from {', '.join(tools)}")
    if not shutil.which(os.environ.get("UV", "uv")):
        parser.error("uv is not on the PATH: install it, or set UV to its path")
    failed = []
    for name in options.names or tools:
        print(f"== {name}", flush=True)
        try:
            check(tools[name], options)
        except Failure as failure:
            failed.append(name)
            print(f"== {name}: FAILED: {failure}", flush=True)
        else:
            print(f"== {name}: passed", flush=True)
    return f"failed: {', '.join(failed)}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())
