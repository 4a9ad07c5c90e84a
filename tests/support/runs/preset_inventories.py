"""Runs inventory_job.py under torchrun and under a preset, and compares the difference between
their ranks with the lists from which docs/reference/patches.md is generated."""

import resource
import runpy
import subprocess
import sys
from importlib.metadata import version
from os import environ

from launching import MARK, Launch, rows
from locations import ROOT, SCRIPTS
from packaging.version import Version
from tier_costs import COUNTER

JOB = SCRIPTS / "pytorch/inventory_job.py"
RANKS = 2
TIMEOUT_S = 280
COLD_START = {"WARM_START_PATH": ""}  # a warm image has imports and state of its own
HARNESS_VARIABLES = {MARK, COUNTER, "PYTEST_CURRENT_TEST", "EMULATED_GPU_STATE"}
# torch registers these when the fork server imports torch.distributed.pipelining.
PRELOADED_KERNELS = "pippy/"


def lower_descriptor_limit():
    resource.setrlimit(resource.RLIMIT_NOFILE, (512, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def records(folder, rank):
    found = rows(folder / f"inventory-{rank}.jsonl")
    for record in found:
        record["inventory"]["state"]["sys.is_finalizing"] = (folder / f"exit-{rank}").read_text()
    return found


def under_torchrun(folder, device):
    """Each rank's inventories without ftrain, by their points."""
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={RANKS}"]
    command += ["--standalone", "--local-addr=127.0.0.1", JOB, device, "plain"]
    options = {"cwd": folder, "env": environ | COLD_START, "preexec_fn": lower_descriptor_limit}
    with (
        JOB.open() as stdin,
        (folder / "output").open("w") as log,
        subprocess.Popen(command, stdin=stdin, stdout=log, stderr=log, **options) as process,
    ):
        try:
            code = process.wait(TIMEOUT_S)
        finally:
            process.terminate()
    assert code == 0, (folder / "output").read_text()
    return [
        {record["point"]: record["inventory"] for record in records(folder, rank)}
        for rank in range(RANKS)
    ]


def under_preset(folder, preset, device, loops, *tokens, **expected):
    """Each rank's records."""
    tokens = (f"--nproc-per-node={RANKS}", f"preset={preset}", *tokens)
    # Under core, it would depend on the machine's cores.
    env = COLD_START | ({"OMP_NUM_THREADS": "1"} if preset == "core" else {})
    options = {"script": JOB, "arguments": (device, *loops), "env": env, **expected}
    with JOB.open() as stdin:
        popen = {"stdin": stdin, "preexec_fn": lower_descriptor_limit}
        with Launch(folder, *tokens, popen=popen, **options) as launch:
            assert launch.wait(TIMEOUT_S) == 0
    return [records(folder, rank) for rank in range(RANKS)]


def differences(record, plain):
    """How the record's inventory differs from ``plain``'s, as pairs of a kind and a name."""
    found = record["inventory"]
    same_point = plain.get(record["point"], plain["plain"])
    # At its start a rank may already have what importing torch brings.
    imported = plain["set-up"] if record["point"] == "start" else same_point
    for kind in ("functions", "hooks"):
        yield from ((kind, name) for name in set(found[kind]) ^ set(same_point[kind]))
    for kernel in set(found["kernels"]) - set(imported["kernels"]):
        if not kernel.startswith(PRELOADED_KERNELS):
            yield "kernels", "torch.ops." + kernel.removesuffix("/BackendSelect").replace("/", ".")
    for kind in ("threads", "descriptors"):
        more = (
            name for name, count in found[kind].items() if count > same_point[kind].get(name, 0)
        )
        # The emulator has a thread for each CUDA stream.
        yield from ((kind, name) for name in more if name != "emulated-stream")
    for kind in ("signals", "variables", "state"):
        for name in (found[kind].keys() | same_point[kind].keys()) - HARNESS_VARIABLES:
            if found[kind].get(name) not in (same_point[kind].get(name), imported[kind].get(name)):
                yield kind, name


def true_terms(record, rank, preset, device, loops):
    """The terms of the page's conditions that hold at the record's point."""
    point = record["point"]
    has_session = point == "session" or (point == "end" and "session" in loops)
    terms = {
        "always": True,
        "torch": point != "start" or preset == "core",
        "torch ≥ 2.14": Version(version("torch")).release >= (2, 14),
        "group": point != "start",
        "trained": point not in ("start", "set-up"),
        "timed": record["timed"],
        "Session": has_session,
        "no Session": not has_session,
        "rank 0": rank == 0,
        "a new run": has_session and record["attempt"] == 0,
        "checkpoints": has_session and preset == "watch",
        "GPU": device == "cuda",
        "restore": has_session and record["attempt"] > 0,
    }
    return {term for term, holds in terms.items() if holds}


def documented(changes, preset, terms):
    """The pairs of a kind and a name whose condition holds if just ``terms`` do."""
    for kind, table in changes.items():
        separator = ": " if kind == "hooks" else "."
        for change in table:
            alternatives = change.conditions[preset].split(" or ")
            if any(set(one.split(" + ")) <= terms for one in alternatives):
                prefix = change.place and change.place + separator
                yield from ((kind, prefix + name) for name in change.names)


def check(plain, ranks, preset, device, loops):
    """Fails with each difference that the page lacks, and each of its entries that is absent."""
    changes = runpy.run_path(str(ROOT / "docs/generate_patches.py"))["preset_changes"]()
    wrong = {}
    for rank, found in enumerate(ranks):
        steps = {(one["point"], one["timed"]) for one in found}
        assert steps >= {(loop, timed) for loop in loops for timed in (False, True)}
        for record in found:
            terms = true_terms(record, rank, preset, device, loops)
            required = set(documented(changes, preset, terms))
            allowed = set(documented(changes, preset, terms | {"at times"}))
            present = set(differences(record, plain[rank]))
            if record["point"] == "start":
                required.discard(("state", "torch.manual_seed"))  # the script reads it later
            if record["attempt"]:  # torchrun counts restarts too, and has had none
                present.remove(("variables", "TORCHELASTIC_RESTART_COUNT"))
            place = f"{record['point']}{' (timed)' * record['timed']}"
            for problem, pairs in (("unlisted", present - allowed), ("absent", required - present)):
                for kind, name in pairs:
                    wrong.setdefault(f"{problem} in {kind}: {name}", {})[place] = None
    lines = [f"{what}, at {', '.join(places)}" for what, places in sorted(wrong.items())]
    assert not lines, "\n".join([f"docs/preset_changes.toml is wrong for {preset}:", *lines])
