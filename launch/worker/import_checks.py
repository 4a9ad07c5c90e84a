"""Checks whether an import in the fork server has the same result as it would have in each rank."""

from __future__ import annotations

import ctypes
import mmap
import operator
import os
import random
import signal
import sys
import tempfile
import types
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ftrain.comms.environment import is_rank_variable, watch_environment
from ftrain.runtime.base.patching.catalog import PRELOADING
from ftrain.runtime.base.patching.patches import Patches

# Modules that keep the rank in `rank_zero_only.rank`, with the variable that they take it from.
# `set_ranks` corrects it after the fork.
_RANK_KEEPERS = {
    "lightning.fabric.utilities.rank_zero": "RANK",
    "lightning_fabric.utilities.rank_zero": "RANK",
    "torchmetrics.utilities.prints": "LOCAL_RANK",
}
# Modules that go through all variables, but use none of a rank's.
_ENVIRONMENT_SCANNERS = frozenset(
    {"subprocess", "platform", "fsspec.config", "networkx.utils.backends", "wsgiref.handlers"}
)
_RANDOM_DOCSTRINGS = "scipy.stats._distribution_infrastructure"  # draws samples for its examples
_GO_BETWEENS = {"os", "collections.abc", "random", "ftrain.comms.environment", __name__}
_GO_BETWEENS.add(Patches.__module__)
# No file position that ranks would share. NVML, which is safe to fork, keeps /dev/nvidia* open.
_SHAREABLE_FILES = ("/dev/null", "/dev/urandom", "/dev/random", "/dev/nvidia")
_CUDA_SUCCESS = 0
_TORCH_SETTINGS = (
    *("get_default_dtype", "get_default_device", "get_num_threads", "is_grad_enabled"),
    *("are_deterministic_algorithms_enabled", "get_float32_matmul_precision"),
    *("backends.cudnn.benchmark", "backends.cudnn.deterministic", "backends.cudnn.allow_tf32"),
)
_rank_directories: list[tuple[Any, str]] = []  # temporary ones that each rank makes anew


@dataclass(slots=True)
class ImportEffects:
    """What an import did; complete when :func:`watch_import` ends."""

    problems: list[str] = field(default_factory=list)  # each completes the sentence "it ..."
    variables_read: set[str] = field(default_factory=set)
    variables_written: set[str] = field(default_factory=set)
    unseeded: list[random.Random] = field(default_factory=list)  # each rank has to seed them anew
    drew_numbers: bool = False  # from a global generator


@contextmanager
def watch_import() -> Iterator[ImportEffects]:
    """Record what the body does that a fork would lose, or share between ranks."""
    effects = ImportEffects()
    before = _process_state()
    generators = _generator_states(refresh=True)
    directories: list[str] = []

    def seeded(_: None, generator: random.Random, a: object = None, *__: object) -> None:
        effects.unseeded[:] = [other for other in effects.unseeded if other is not generator]
        if a is None:
            effects.unseeded.append(generator)

    def drew_entropy(*_: object) -> None:  # as NumPy does for a generator without a seed
        if _caller() != _RANDOM_DOCSTRINGS:
            effects.problems.append("creates a random value that all ranks would share")

    with ExitStack() as stack:
        stack.enter_context(watch_environment(lambda *access: _note_access(effects, *access)))
        stack.enter_context(_spy(random.Random, "seed", seeded))
        stack.enter_context(_spy(random, "_urandom", drew_entropy))
        stack.enter_context(_spy(tempfile, "mkdtemp", lambda path, *_: directories.append(path)))
        stack.enter_context(_spy(tempfile.TemporaryDirectory, "__init__", _note_directory))
        yield effects
    after = _process_state()
    effects.problems[:0] = [problem for problem in before if after[problem] != before[problem]]
    for directory, _ in _rank_directories:
        directory.cleanup()
    if any(map(os.path.exists, directories)):
        effects.problems.append("creates a temporary directory that all ranks would share")
    seeds, positions = _generator_states(refresh=False)
    if seeds != generators[0]:
        effects.problems.append("seeds a global random number generator")
    effects.drew_numbers = positions != generators[1]


@contextmanager
def watch_arguments(effects: ImportEffects) -> Iterator[None]:
    """Add a problem if the body parses the script's arguments, which are not complete yet."""

    class Arguments(list[str]):
        def __getitem__(self, index: Any) -> Any:
            if isinstance(index, slice) and index.stop is None:
                effects.problems.append("reads sys.argv, to which --resume-args are added later")
            return super().__getitem__(index)

    sys.argv = Arguments(sys.argv)
    try:
        yield
    finally:
        sys.argv = list(sys.argv)


@contextmanager
def watch_reordering(script_variables: set[str]) -> Iterator[list[str]]:
    """Collect the problems of an import that runs before the script's set-up, instead of after it.

    ``script_variables``: the environment variables that the script sets.
    """
    problems: list[str] = []
    settings, libraries = _torch_settings(), _native_libraries()
    namespaces = [(name, space, space.copy()) for name, space in _namespaces()]

    def asked(*_: object) -> None:  # torch's own logging asks for each message
        if not (module := _caller()).startswith("torch."):
            problems.append(f"asks for the process group (in {module})")

    with ExitStack() as stack:
        if (dist := sys.modules.get("torch.distributed")) is not None:
            stack.enter_context(_spy(dist, "is_initialized", asked))
        yield problems
    after = _torch_settings()
    problems += [f"changes torch.{name}" for name in settings if settings[name] != after[name]]
    for name, space, before in namespaces:
        if not all(map(operator.is_, before.values(), space.values(), strict=False)):
            changed = (key for key, value in before.items() if space.get(key) is not value)
            problems += [f"replaces {name}.{key}" for key in changed if callable(before[key])]
    for path in _native_libraries() - libraries if script_variables else ():
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as code:
            named = (name for name in script_variables if code.find(os.fsencode(name) + b"\0") >= 0)
            problems += [f"may read {name}, which the script sets" for name in named]


def set_ranks(variables: dict[str, str]) -> None:
    """In a new rank with these variables: correct what libraries have set up at import."""
    for directory, suffix in _rank_directories:
        with suppress(OSError):  # W&B reports it when it needs the directory
            tempfile.TemporaryDirectory.__init__(directory, suffix)
    for name, variable in _RANK_KEEPERS.items():
        if name in sys.modules and variable in variables:
            sys.modules[name].rank_zero_only.rank = int(variables[variable])


def thread_count() -> int:
    """Threads of this process, native ones included."""
    for line in Path("/proc/self/status").read_text(errors="replace").splitlines():
        if line.startswith("Threads:"):
            return int(line.split()[1])
    return 1


def _caller() -> str:
    """The module whose code is being watched at this moment."""
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_globals.get("__name__") in _GO_BETWEENS:
        frame = frame.f_back
    return str(frame.f_globals.get("__name__"))


def _note_directory(_: None, directory: Any, suffix: object = None, *__: object) -> None:
    if suffix in ("wandb-media", "wandb-artifacts"):  # W&B reads their names at each use
        _rank_directories.append((directory, str(suffix)))


def _note_access(effects: ImportEffects, name: str | None, is_write: bool) -> None:
    module = _caller()
    if name is None:
        if module not in _ENVIRONMENT_SCANNERS:
            effects.problems.append(f"reads all environment variables (in {module})")
    elif is_write:
        effects.variables_written.add(name)
        if is_rank_variable(name) or name == "OMP_NUM_THREADS":  # each rank is given its own
            effects.problems.append(f"sets {name} (in {module})")
    else:
        effects.variables_read.add(name)
        corrected = module in _RANK_KEEPERS and hasattr(sys.modules[module], "rank_zero_only")
        if is_rank_variable(name) and not corrected:
            effects.problems.append(f"reads {name} (in {module})")


def _spy(owner: object, name: str, on_call: Callable[..., None]) -> Patches:
    """Call ``on_call(result, *arguments)`` after each call of a function."""

    def around(original: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        result = original(*arguments, **keywords)
        on_call(result, *arguments, *keywords.values())
        return result

    patches = Patches(PRELOADING)
    patches.wrap(owner, name, around)
    return patches


def _process_state() -> dict[str, object]:
    """What must not change, by the problem that a change is."""
    maps = Path("/proc/self/maps").read_text(errors="replace").splitlines()
    return {
        "initializes CUDA": _is_cuda_initialized(),
        "starts a thread": thread_count(),
        "starts a process": _has_children(),
        "keeps a file or socket open": _open_files(),
        "creates shared memory": [m for m in maps if " rw-s " in m and "/dev/nvidia" not in m],
        "installs a signal handler": [signal.getsignal(n) for n in signal.valid_signals()],
        "changes the working directory": os.readlink("/proc/self/cwd"),
        "changes sys.argv": list(sys.argv),
        "changes the start of sys.path": sys.path[0],
    }


def _torch_settings() -> dict[str, object]:
    settings: dict[str, object] = {}
    for name in _TORCH_SETTINGS:
        with suppress(KeyError, RuntimeError):  # no torch; a mix of its old and new TF32 settings
            settings[name] = None
            value = operator.attrgetter(name)(sys.modules["torch"])
            settings[name] = value() if callable(value) else value
    return settings


def _namespaces() -> Iterator[tuple[str, Any]]:
    """Where an import could patch something: all modules, and the classes that compute."""
    for name, module in list(sys.modules.items()):
        if issubclass(type(module), types.ModuleType):
            yield name, object.__getattribute__(module, "__dict__")
    torch = sys.modules.get("torch")
    classes = [torch.Tensor, torch.nn.Module, torch.optim.Optimizer] if torch else []
    for one in classes:
        classes += type.__subclasses__(one)
        yield one.__name__, vars(one)


def _native_libraries() -> set[str]:
    maps = Path("/proc/self/maps").read_text(errors="replace").splitlines()
    return {line[line.index("/") :] for line in maps if " r-xp " in line and "/" in line}


def _is_cuda_initialized() -> bool:
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        return True
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:
        return False
    # Fails until somebody has called cuInit, after which CUDA is unusable in a forked process.
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == _CUDA_SUCCESS)


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _open_files() -> set[tuple[str, str]]:
    files = set()
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # the listing's own
            files.add((fd, os.readlink(f"/proc/self/fd/{fd}")))
    return {(fd, path) for fd, path in files if not path.startswith(_SHAREABLE_FILES)}


def _generator_states(*, refresh: bool) -> tuple[list[object], list[object]]:
    """The global RNG states in two parts: what only seeding changes, and what any use changes.

    After ``refresh``, a Mersenne Twister's next 622 words change only its position.
    """
    numpy_random, torch = sys.modules.get("numpy.random"), sys.modules.get("torch")
    if refresh:
        random.seed()
        random.random()
    *key, position = random.getstate()[1]
    seeds: list[object] = [key]
    positions: list[object] = [position]
    if numpy_random is not None:
        if refresh:
            numpy_random.seed()
            numpy_random.random()
        state = numpy_random.get_state()
        seeds.append(state[1].tobytes())
        positions.append(state[2])
    if torch is not None:
        if refresh:
            torch.default_generator.seed()
        seeds.append(torch.initial_seed())
        positions.append(torch.get_rng_state().numpy().tobytes())
    return seeds, positions
