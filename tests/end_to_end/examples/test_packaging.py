"""What a user installs: sdist and wheel in a clean environment, types, style, no CUDA packages."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from pathlib import Path

import pytest
from launch_checks import Expected, check_launch, rows
from locations import ROOT
from tier_costs import count_launch

PACKAGES = ("runtime", "checkpoint", "snapshot", "recovery", "comms", "configs", "launch")

IMPORT_EVERYTHING = """
import importlib, pkgutil, sys
import ftrain
names = ["ftrain"]
for module in pkgutil.walk_packages(ftrain.__path__, "ftrain."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
        names.append(module.name)
assert ftrain.Session
for name in names:
    assert sys.modules[name].__file__.startswith(sys.prefix), sys.modules[name].__file__
print("modules:", *names)
"""


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command; its output, or a failed test that shows it."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        command, cwd=cwd, env=environment, text=True, stdout=subprocess.PIPE, stderr=-2
    )
    assert done.returncode == 0, f"{command}:\n{done.stdout}"
    return done.stdout


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of this repository."""
    copy = tmp_path_factory.mktemp("source") / "ftrain"
    ignored = shutil.ignore_patterns(
        ".*", "__pycache__", "*.egg-info", "build", "dist", "ftrain-runs", "results"
    )
    shutil.copytree(ROOT, copy, symlinks=True, ignore=ignored)
    shutil.copy(ROOT / ".gitignore", copy)
    return copy


@pytest.fixture(scope="module")
def dist(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the sdist, and the wheel built from that."""
    out = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", out, source, cwd=source)
    return out


def install(requirement: str | Path, home: Path) -> Path:
    """The interpreter of a new environment that holds ftrain, and sees our dependencies."""
    venv.create(home, with_pip=False)
    python = home / "bin" / "python"
    # Paths that a .pth file adds are not searched for .pth files, so the editable ftrain stays out.
    (site_packages,) = home.glob("lib/python*/site-packages")
    (site_packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    options = ("--no-deps", "--no-index", "--no-build-isolation", "--ignore-installed")
    options += ("--no-compile",)
    run(python, "-m", "pip", "install", *options, requirement, cwd=home)
    return python


@pytest.fixture(scope="module")
def clean_python(dist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    (wheel,) = dist.glob("*.whl")
    return install(wheel, tmp_path_factory.mktemp("clean"))


@pytest.fixture(scope="module")
def zip_python(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """From a zip archive of the repository, whose links pip unpacks as text files."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.invalid")
    run("git", "init", cwd=source)
    run("git", "add", ".", cwd=source)
    run("git", *identity, "commit", "--no-gpg-sign", "-m", "Test", cwd=source)
    archive = tmp_path_factory.mktemp("archive") / "ftrain.zip"
    run("git", "archive", "--format=zip", "--prefix=ftrain-main/", "-o", archive, "@", cwd=source)
    return install(archive, tmp_path_factory.mktemp("from_zip"))


def source_files() -> set[Path]:
    """The Python files of the package, relative to it."""
    files = {path.relative_to(ROOT) for name in PACKAGES for path in (ROOT / name).rglob("*.py")}
    return files | {Path(path.name) for path in ROOT.glob("ftrain/*.py")}


def installed_files(python: Path) -> dict[Path, bytes]:
    """Those of the package that this interpreter imports."""
    found = run(python, "-c", "import ftrain; print(*ftrain.__path__)", cwd=python.parents[1])
    package = Path(found.strip())
    assert package.is_relative_to(python.parents[1])
    files = (path for path in package.rglob("*") if path.is_file() and path.suffix != ".pyc")
    return {path.relative_to(package): path.read_bytes() for path in files}


@pytest.mark.end_to_end
def test_wheel_and_zip_install_the_same_files(clean_python: Path, zip_python: Path) -> None:
    installed = installed_files(clean_python)
    assert installed == installed_files(zip_python)
    examples = {path.relative_to(ROOT) for path in (ROOT / "examples").rglob("*.py")}
    assert {path for path in installed if path.suffix == ".py"} == source_files() | examples


@pytest.mark.slow
def test_an_earlier_build_leaves_no_module_in_the_install(source, tmp_path):
    stale = source / "build/lib/ftrain/runtime/lifecycle.py"
    stale.parent.mkdir(parents=True)
    stale.touch()
    installed = installed_files(install(source, tmp_path))
    assert Path("runtime/step/lifecycle.py") in installed
    assert Path("runtime/lifecycle.py") not in installed


def demo_lines(output: str) -> list[str]:
    """ftrain's lines without their figures, its progress, and the waits of a busy machine."""
    left_out = r"\[node0 rank0\] step \d+: training loss|step \d+/200 ·|ftrain: waiting for "
    lines = (line for line in output.splitlines() if not re.match(left_out, line))
    return sorted(re.sub(r"[\d.]*\d( steps?)?", "_", line) for line in lines)


@pytest.mark.end_to_end
def test_the_readmes_demo_trains_through_its_sigkill(zip_python: Path, tmp_path: Path) -> None:
    """From a fresh install, with a cold start and the default settings."""
    ftrain = zip_python.with_name("ftrain")
    told = run(ftrain, "init", ".", "--slurm", "--kubernetes", "--monitoring", cwd=tmp_path)
    for folder in ("starter", "clusters", "monitoring"):
        for original in (ROOT / "examples" / folder).glob("*.*"):
            (copy,) = tmp_path.rglob(original.name)
            assert copy.read_bytes() == original.read_bytes()
    launch = told.partition("&& ftrain ")[2].strip()
    assert f"ftrain {launch}\n" in (ROOT / "README.md").read_text()
    assert "snapshot" not in launch + (tmp_path / "ftrain.yaml").read_text()
    count_launch()
    print(output := run(ftrain, *launch.split(), cwd=tmp_path))
    check_launch(tmp_path / "ftrain-runs/train", output, Expected())
    sample = re.search(r"^```text\n(.*?)^```", (ROOT / "README.md").read_text(), re.M | re.S)[1]
    events = rows(tmp_path / "ftrain-runs/train/events.jsonl")
    (incident,) = (event for event in events if event["kind"] == "incident")
    # Timing sets the snapshots' steps, so the kill may leave no step to repeat.
    if not incident["steps_recomputed"]:
        sample = sample.replace("Check: exact", f"Check: restored ({incident['check_reason']})")
        sample = sample.replace("1 exact", "1 restored")
    assert demo_lines(output.replace(str(tmp_path), "…/demo")) == demo_lines(sample)
    assert [event["version"]["step"] for event in events if event["kind"] == "published"] == [200]
    assert "SIGKILL" in incident["text"]
    assert incident["restore"]["level"] == "memory"
    losses = re.findall(r"step \d+: training loss ([\d.]+)", output)
    assert "SIGKILL" in run(ftrain, "report", cwd=tmp_path)
    assert float(losses[-1]) < float(losses[0]) - 1.0


@pytest.mark.slow
def test_wheel_imports_everywhere(clean_python: Path, tmp_path: Path) -> None:
    """Every module imports from the installed wheel, from outside the repository, warning-free."""
    output = run(clean_python, "-W", "error", "-c", IMPORT_EVERYTHING, cwd=tmp_path)
    noise, _, names = output.rpartition("modules: ")
    assert not noise, "importing a module says something"
    expected = {
        ".".join(("ftrain", *path.with_suffix("").parts)).removesuffix(".__init__")
        for path in source_files()
    }
    assert set(names.split()) == {name for name in expected if not name.endswith("__main__")}


@pytest.mark.slow
def test_wheel_command_and_entry_point(clean_python: Path, tmp_path: Path) -> None:
    """``ftrain`` runs, with the configuration files of the wheel; torchrun finds its plug-in."""
    ftrain = clean_python.with_name("ftrain")
    assert "launch" in run(ftrain, "--help", cwd=tmp_path)
    assert "--json" in run(ftrain, "selftest", "--help", cwd=tmp_path)
    (tmp_path / "empty.py").write_text("")
    (conf,) = clean_python.parents[1].glob("lib/*/site-packages/ftrain/examples/conf")
    drill = f"--config-dir={conf}", "+experiment=drill"
    config = run(ftrain, "launch", *drill, "--cfg", "job", "empty.py", cwd=tmp_path)
    assert "snapshot:" in config
    assert "kind: sigkill" in config
    code = (
        "from importlib.metadata import entry_points as find\n"
        "found = {e.name: e for e in find(group='torchrun.handlers')}\n"
        "assert callable(found['ftrain'].load())\n"
    )
    run(clean_python, "-c", code, cwd=tmp_path)


@pytest.mark.slow
def test_wheel_and_sdist_hold_the_data_files(dist: Path) -> None:
    """YAML, etcd's messages, py.typed and the licence are inside; nothing is installed beside
    ``ftrain``."""
    (wheel,) = dist.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
    wanted = {f"ftrain/{path.relative_to(ROOT)}" for path in (ROOT / "configs").rglob("*.yaml")}
    assert wanted, "no YAML in configs/"
    wanted |= {f"ftrain/comms/store/etcd/{name}" for name in ("rpc.proto", "kv.proto")}
    wanted.add("ftrain/comms/store/etcd/etcd.protoset")
    wanted |= {f"ftrain/launch/selftest/{name}.py" for name in ("job", "probe")}
    assert wanted | {"ftrain/py.typed"} <= names
    assert {name.split("/")[0].split("-")[0] for name in names} == {"ftrain"}
    assert any(name.endswith("LICENSE") for name in names)
    (sdist,) = dist.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        members = {name.partition("/")[2] for name in archive.getnames()}
    assert (
        wanted
        | {"ftrain/py.typed", "pyproject.toml", "docs/reference/cli.md", "README.md", "LICENSE"}
        <= members
    )


def test_no_cuda_packages_without_an_accelerator() -> None:
    """Beside a CPU build of torch, none of our other dependencies brings CUDA packages."""
    if not importlib.metadata.version("torch").endswith("+cpu"):
        pytest.skip("this build of torch may bring CUDA packages itself")
    if any(Path("/dev").glob("nvidia[0-9]*")):
        pytest.skip("this machine has an accelerator")
    names = [found.metadata["Name"].lower() for found in importlib.metadata.distributions()]
    names = [name for name in names if name != "nvidia-ml-py"]  # one Python module, without CUDA
    cuda = [name for name in names if name.startswith(("nvidia-", "cuda-", "triton"))]
    assert len(cuda) == 0, cuda


@pytest.mark.soak  # .ci/run has a step for it
@pytest.mark.timeout(600)
def test_mypy_strict() -> None:
    """Types hold (options in pyproject.toml)."""
    run(sys.executable, "-m", "mypy", "-p", "ftrain", cwd=ROOT)


@pytest.mark.soak  # .ci/run has steps for it
def test_ruff() -> None:
    """Style holds (options in pyproject.toml)."""
    run(sys.executable, "-m", "ruff", "check", ".", cwd=ROOT)
    run(sys.executable, "-m", "ruff", "format", "--check", ".", cwd=ROOT)
