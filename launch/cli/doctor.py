"""``ftrain doctor``: whether this machine, and a script, have what ftrain needs."""

from __future__ import annotations

import importlib.util
import json
import os
import platform
import resource
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

import ftrain
from ftrain.checkpoint.file_io.files import takes_direct_io
from ftrain.comms.errors import StateError
from ftrain.comms.host.host_memory import available_memory_bytes, may_have_hidden_limit
from ftrain.comms.host.interpreter import python_warning
from ftrain.comms.host.numa import memory_nodes
from ftrain.comms.host.process import become_subreaper, oom_kills_all
from ftrain.comms.host.process_handle import ProcessHandle
from ftrain.comms.host.syscalls import memfd_create
from ftrain.launch.common.validation.rocm import rocm_warning
from ftrain.launch.common.validation.script import check_script
from ftrain.runtime.base.patching.catalog import TESTED
from ftrain.runtime.script.reproducibility import NEVER_EXACT, find_obstacles
from ftrain.snapshot.erasure.engines import engine
from ftrain.snapshot.pages import ALLOW_MBIND, SpillCheck

_PACKAGES = ("torch", "numpy", "msgspec", "xxhash", "hydra-core", "rich", "zstandard")
_FILES_MIN = 1024
_SHM_BYTES_MIN = 64 << 20
_GIB = 1 << 30
_TORCH_QUESTIONS = """
import json, sys, torch, torch.distributed as dist
from ftrain.runtime.base.patching.catalog import survey
found = [(one.name, bool(one.without), text) for one, text in survey(sys.argv[1:]).items()]
print()
print(json.dumps([dist.is_gloo_available(), torch.cuda.device_count(), found]))
"""


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the doctor's report."""

    state: str  # ok | note | missing
    subject: str
    words: str


def show_doctor(script: str | None = None) -> int:
    """Print every finding; returns 0 when nothing that ftrain needs is missing, else 1.

    Raises :class:`UsageError` for a script that can't be compiled.
    """
    path = "" if script is None else check_script(script, module=False).path
    findings = [*_versions(), *_torch(Path(path).read_bytes() if path else b"")]
    findings += [*_erasure_code(), *_kernel(), *_resources()]
    if path:
        findings += _script_findings(path)
    width = max(len(finding.subject) for finding in findings)
    for finding in findings:
        print(f"{finding.state:<8}{finding.subject:<{width}}  {finding.words}")
    print("\nResumption is bit-exact, except where a script")
    for reason in NEVER_EXACT:
        print(f"  - {reason}")
    if script is None:
        print("`ftrain doctor train.py` looks for these in a script.")
    missing = [finding.subject for finding in findings if finding.state == "missing"]
    if missing:
        print(f"\nmissing: {', '.join(missing)}")
    return 1 if missing else 0


def _versions() -> Iterator[Finding]:
    warning = python_warning()
    yield Finding("note" if warning else "ok", "python", warning or platform.python_version())
    yield Finding("ok", "ftrain", ftrain.__version__)
    for package in _PACKAGES:
        try:
            yield Finding("ok", package, metadata.version(package))
        except metadata.PackageNotFoundError:
            yield Finding("missing", package, f"not installed: pip install {package}")
    if warning := rocm_warning():
        yield Finding("note", "ROCm", warning)


def _erasure_code() -> Iterator[Finding]:
    try:
        choice = engine()
    except StateError as error:
        yield Finding("missing", "erasure code", str(error))
        return
    message = choice.engine.name + ("".join(f"; not {why}" for why in choice.refused))
    yield Finding("note" if choice.slow else "ok", "erasure code", message)


def _torch(source: bytes) -> Iterator[Finding]:
    """Asks in another process: torch takes a second to import, and may crash."""
    used = [name for name in TESTED if name.encode() in source and importlib.util.find_spec(name)]
    command = [sys.executable, "-c", _TORCH_QUESTIONS, "torch", *used]
    answer = subprocess.run(command, capture_output=True, text=True, check=False)
    if answer.returncode != 0:
        last = (answer.stderr.strip().splitlines() or ["no message"])[-1]
        yield Finding("missing", "torch runs", f"it can't be imported: {last}")
        return
    lines = answer.stdout.splitlines()  # what is imported may print as well
    gloo, gpus, features = json.loads([line for line in lines if line.endswith("]]]")][-1])
    yield (
        Finding("ok", "gloo", "available")
        if gloo
        else Finding("missing", "gloo", "this torch was built without it")
    )
    yield Finding("ok", "GPUs", str(gpus or "none; ranks run on the CPU with gloo"))
    problems = [Finding("note" if off else "missing", n, text) for n, off, text in features if text]
    complete = f"present for {len(features) - len(problems)} of {len(features)} features"
    yield Finding("note" if problems else "ok", "private interfaces", complete)
    yield from problems


def _kernel() -> Iterator[Finding]:
    yield _tried("memfd", "snapshots live in memory files", _make_memory_file)
    yield _pidfd()
    yield _tried("subreaper", "nothing is left behind", become_subreaper)


def _make_memory_file() -> None:
    os.close(memfd_create("ftrain-doctor"))


def _pidfd() -> Finding:
    with ProcessHandle(os.getpid()) as own:
        if own.is_pidfd:
            return Finding("ok", "pidfd", "helper processes are watched and signalled safely")
    return Finding("note", "pidfd", "not available, so processes are watched through /proc")


def _tried(subject: str, message: str, attempt: Callable[[], None]) -> Finding:
    try:
        attempt()
    except OSError as error:
        return Finding("missing", subject, f"the kernel refuses it: {error}")
    return Finding("ok", subject, message)


def _resources() -> Iterator[Finding]:
    memory = available_memory_bytes()
    yield Finding(
        "ok",
        "memory",
        f"{memory / _GIB:.1f} GiB available; snapshots take 2 to 6 times the state, at most"
        " snapshot.memory_share_max of it",
    )
    yield from _container_memory()
    yield from _numa_nodes()
    yield Finding("ok", "cores", f"{len(os.sched_getaffinity(0))}")
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    low = files < _FILES_MIN
    yield Finding("note" if low else "ok", "open files", f"{files}" + (" (few)" if low else ""))
    yield _shared_memory(Path("/dev/shm"))
    yield _direct_io(Path.cwd())


def _container_memory(root: Path = Path("/")) -> Iterator[Finding]:
    if may_have_hidden_limit(root):
        words = (
            "this container has none, and a limit above it (a pod's or a job's) can't be seen from"
            " here: if there is one, give the container a limit too"
        )
        yield Finding("note", "memory limit", words)
    if oom_kills_all(root):
        words = (
            "ends the whole container, with ftrain and its snapshots (memory.oom.group=1). To lose"
            " only a rank, set singleProcessOOMKill: true in the kubelet's configuration"
        )
        yield Finding("note", "OOM kill", words)


def _numa_nodes() -> Iterator[Finding]:
    nodes = memory_nodes()
    if nodes is None:
        return
    words = f"only the memory of {', '.join(map(str, sorted(nodes.usable)))} is counted"
    if SpillCheck().is_needed:
        words += (
            "; mbind is refused, so snapshots are given up if the page cache would push them into "
            f"GPU memory: {ALLOW_MBIND}"
        )
        yield Finding("note", "NUMA nodes", words)
    else:
        yield Finding("ok", "NUMA nodes", words)


def _direct_io(path: Path) -> Finding:
    """Run directories are made below the present directory, unless --run-dir says otherwise."""
    if takes_direct_io(path):
        return Finding("ok", "direct I/O", f"files in {path} are written around the page cache")
    message = f"refused in {path}: checkpoints go through the page cache, and take memory"
    return Finding("note", "direct I/O", message)


def _shared_memory(path: Path) -> Finding:
    """Check the shared memory at ``path``: DataLoader workers need it, snapshots don't."""
    if not path.is_dir():
        return Finding("note", str(path), "is missing: DataLoader workers need it")
    size = shutil.disk_usage(path).total
    if size < _SHM_BYTES_MIN:
        message = f"only {size >> 20} MiB: DataLoader workers may fail (docker: --shm-size)"
        return Finding("note", str(path), message)
    return Finding("ok", str(path), f"{size / _GIB:.1f} GiB for DataLoader workers")


def _script_findings(path: str) -> list[Finding]:
    source = Path(path).read_bytes()
    found = [
        Finding("note", f"{Path(path).name}:{line}", message)
        for line, message in find_obstacles(source)
    ]
    clean = Finding("ok", Path(path).name, "nothing in this file prevents an exact resume")
    return found or [clean]
