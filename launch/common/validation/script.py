"""Validates the user's script before any process is started."""

from __future__ import annotations

import hashlib
import importlib.machinery
import re
import shutil
import sys
import warnings
from dataclasses import dataclass
from pathlib import Path

from ftrain.comms.errors import UsageError

_SHEBANG = re.compile(r"#!\s*(?:\S*/env\s+)?(\S+)\s*$")


@dataclass(frozen=True, slots=True)
class Script:
    """A script or module that can be run."""

    name: str  # as given on the command line
    path: str  # absolute path of its source
    digest: str  # hex of the source

    @property
    def stem(self) -> str:
        """A short name for directories."""
        path = Path(self.name)
        return path.stem if path.suffix == ".py" else path.name.rpartition(".")[2]


def check_script(name: str, *, module: bool) -> Script:
    """Find and compile the script (or module); nothing of it is executed.

    Raises :class:`UsageError` in one message: missing, not readable, not Python, syntax error.
    """
    path = _module_path(name) if module else _script_path(name)
    try:
        source = path.read_bytes()
    except OSError as error:
        raise UsageError(f"the script {name} can't be read: {error.strerror}") from None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the ranks will show them
            compile(source, str(path), "exec", dont_inherit=True)
    except SyntaxError as error:
        if path.suffix == ".py" and error.lineno is not None:
            raise UsageError(f"syntax error in {path}, line {error.lineno}: {error.msg}") from None
        raise UsageError(
            f"the script {name} is not a Python script: {error.msg}. For a shell script that starts"
            " the training, give --attach; for one that is a rank, --no-python"
        ) from None
    except ValueError as error:  # null bytes
        raise UsageError(f"the script {name} is not a Python script: {error}") from None
    digest = hashlib.blake2b(source, digest_size=16).hexdigest()
    return Script(name, str(path), digest)


def check_program(name: str) -> tuple[Script, bool]:
    """Find the executable of ``--no-python``; also returns whether it is a script for this Python.

    Raises :class:`UsageError`.
    """
    found = shutil.which(name)
    if found is None:
        raise UsageError(
            f"--no-python: {name} is not an executable file, here or in PATH: check the name and"
            " its mode, and begin it with ./ for the working directory"
        )
    path = Path(found).absolute()
    try:
        with path.open("rb") as file:
            shebang = _SHEBANG.match(file.readline(4096).decode(errors="replace"))
            file.seek(0)
            digest = hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=16)).hexdigest()
    except OSError as error:
        raise UsageError(f"the program {name} can't be read: {error.strerror}") from None
    if shebang and is_this_python(shebang[1]):
        return check_script(str(path), module=False), True
    return Script(path.name.replace(".", "-"), str(path), digest), False


def is_this_python(command: str) -> bool:
    """Whether this runs ftrain's interpreter.  Its folder counts too: environments share one."""
    found, own = shutil.which(command), Path(sys.executable)
    return found is not None and own.samefile(found) and own.parent.samefile(Path(found).parent)


def _script_path(name: str) -> Path:
    path = Path(name)
    if re.fullmatch(r"python[\d.]*|torchrun", path.name):
        raise UsageError(
            f"leave out '{name}': ftrain starts the script itself, as in `ftrain launch train.py`."
            " To keep the whole command, put `ftrain launch --attach` in front of it"
        )
    if path.is_dir():
        raise UsageError(f"{name} is a directory: name the Python script in it")
    if not path.exists():
        hint = " (a module is run with -m)" if "/" not in name and not path.suffix else ""
        hint = " (an installed command is run with --attach)" if shutil.which(name) else hint
        raise UsageError(f"there is no script {name} in {Path.cwd()}{hint}")
    return path.resolve()


def _module_path(name: str) -> Path:
    """Where ``python -m name`` would find its code, without importing the packages around it."""
    search: list[str] | None = [str(Path.cwd()), *sys.path]
    spec: importlib.machinery.ModuleSpec | None = None
    for part in [*name.split("."), "__main__"]:
        plain = spec is not None and spec.submodule_search_locations is None
        if plain and part == "__main__":
            break
        found = None if plain else importlib.machinery.PathFinder.find_spec(part, search)
        if found is None:
            what = "is a package without __main__" if part == "__main__" else "can't be found"
            raise UsageError(f"-m {name}: the module {what} from {Path.cwd()}")
        spec = found
        search = list(found.submodule_search_locations or ())
    assert spec is not None
    if spec.origin is None or not spec.origin.endswith(".py"):
        raise UsageError(f"-m {name}: {spec.origin or 'it'} is not Python source")
    return Path(spec.origin)
