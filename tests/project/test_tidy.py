"""The rules of the code base, as functions over source text, each shown to catch a violation.

A rule takes one :class:`Source` and yields ``(line, complaint)``.  To let a place off, name it with
the reason in :data:`LET_OFF`; an exemption that is no longer needed fails too.
"""

from __future__ import annotations

import ast
import graphlib
import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path, PurePosixPath

import pytest
from locations import ROOT
from module_path import MODULES

import ftrain

PACKAGES = ("launch", "runtime", "recovery", "snapshot", "checkpoint", "comms", "configs")
# Each may import itself and those after it. The public modules come first. The parser checks values
# against the faults and formats that exist, so it precedes them. The schema imports nothing.
IMPORT_ORDER = (
    *("testing", "adapters", "dcp", "deepspeed", "fleet"),
    *("launch", "runtime", "configs.parser", "recovery", "snapshot", "checkpoint"),
    *("comms.fleet", "comms", "configs"),
)
FOLDERS = (*PACKAGES, "tests", "examples", "benchmarks")

FUNCTION_LINES_MAX = 70

# What each package of launch/ may import besides itself: processes don't share each other's code.
LAUNCH_ROLES = {
    "cli": {"exploration", "selftest", "supervisor", "reporting", "notify", "common"},
    "selftest": {"supervisor", "common"},
    "exploration": {"supervisor", "reporting", "common"},
    "supervisor": {"reporting", "notify", "common"},
    "notify": {"common"},
    "coordinator": {"reporting", "common"},
    "exporter": {"reporting", "common"},
    "agent": {"worker", "common"},
    "worker": {"common"},
    "command": {"common"},
    "reporting": {"common"},
    "common": set(),
}

# What protocol modules may use of other libraries: values and arithmetic, nothing that can
# differ between two runs with the same inputs.
PURE_MODULES = frozenset(
    re.findall(
        r"\w+",
        """__future__ abc base64 binascii bisect collections contextlib copy cryptography
        dataclasses enum fractions functools hashlib heapq hmac itertools json math operator re
        statistics string struct textwrap types typing zlib""",
    )
)
PURE_FTRAIN_MODULES = frozenset({"ftrain.comms.errors", "ftrain.configs.schema"})
IMPURE_CALLS = frozenset({"open", "input", "print", "exec", "eval", "__import__"})

PATH_LOOKUPS = frozenset({"exists", "is_dir", "is_file", "is_symlink", "glob", "rglob"})
# Their methods of those names do raise: the module itself, claims, and os.DirEntry.
NOT_PATHS = frozenset({"strict_path", "self", "claim", "rescue", "entry"})

UNPICKLERS = frozenset({"pickle", "cPickle", "_pickle", "dill", "cloudpickle", "shelve", "marshal"})
UNFINISHED = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b|\bNotImplementedError\b")

# Terms of the source that messages must translate; ARCHITECTURE.md's glossary has the words.
OLD_TERMS = re.compile(
    r"\b(?:smp|worker server|durable|formation|patience|small state|images?|(?<!step )boundary)\b"
    r"|\bfence \{|\w\(s\)|\bdurable_every_"
)
NUMBERED_EPOCH = re.compile(r"\bepoch \{")  # only a rank knows of passes over the data

# These are meant to be assigned.
PROCESS_SETTINGS = {"sys.argv", "sys.stdin", "sys.stderr", "threading.excepthook"}

# From the bottom up. An integration creates a Session for its trainer, as a script does for itself.
RUNTIME_LAYERS = (
    *({"script"}, {"base", "__init__"}, {"state"}, {"step"}, {"extensions"}),
    {"session", "session_features", "adapters"},
    {"integrations"},
    {"entry", "dcp", "deepspeed"},
)
LAYER = {name: number for number, names in enumerate(RUNTIME_LAYERS) for name in names}

# What only runtime/script/ may use: the means to read source, bytecode, and a function's variables.
SCRIPT_MODULES = frozenset({"ast", "dis", "linecache", "opcode", "symtable", "tokenize"})
SCRIPT_ATTRIBUTES = frozenset(
    re.findall(
        r"\w+",
        """f_locals gi_frame gi_code co_code co_consts co_names co_varnames co_freevars co_cellvars
        co_flags co_positions co_lines __closure__ __globals__ getsource getsourcelines
        getclosurevars""",
    )
)
# Within runtime/script/, each of these has one home.
SCRIPT_HOMES = {"dis": "bytecode.py", "linecache": "source.py", "ast.parse": "source.py"}

# (rule, path) -> why it is let off.
LET_OFF: dict[tuple[str, str], str] = {
    ("patching", "launch/worker/finalization.py"): "drops the standard streams, as Python does",
    ("patching", "launch/worker/import_checks.py"): "corrects a rank that a preloaded module read",
    (
        "patching",
        "runtime/extensions/fast_restart/cache/cached.py",
    ): "decorates the script's function, on request",
    (
        "patching",
        "runtime/extensions/fast_restart/cache/hooks.py",
    ): "builds subclasses of list and of module classes",
    ("script_reading", "launch/worker/import_recorder.py"): "reads only libraries' functions",
    ("script_reading", "runtime/base/patching/catalog.py"): "reads only libraries' functions",
    ("script_reading", "runtime/state/models/compiled_shapes.py"): "f_locals is a field of Dynamo",
    ("patching", "runtime/base/failures.py"): "decorates ftrain's own functions",
    ("unfinished_marks", "tests/project/test_tidy.py"): "names the marks it looks for",
    ("device_calls", "launch/selftest/job.py"): "a training script, which sets its own device",
    ("device_calls", "launch/worker/import_checks.py"): "must work without importing torch",
    (
        "unpickling",
        "runtime/state/values/walker.py",
    ): "hashes what marshal writes, and loads nothing",
    ("unpickling", "tests/warm_start/process_image.py"): "reads a table that it wrote itself",
    (
        "unpickling",
        "runtime/integrations/interop/dcp_directory.py",
    ): "torch keeps DCP's list of contents as a pickle; an import reads it with these classes only",
}


@dataclass(frozen=True)
class Source:
    """One Python file: its path from the repository's root, and its text."""

    path: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        """The parsed text."""
        return ast.parse(self.text)

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """All of the tree, which every rule goes through."""
        return list(ast.walk(self.tree))

    @property
    def folder(self) -> str:
        """The top-level folder."""
        return PurePosixPath(self.path).parts[0]

    @property
    def is_package_code(self) -> bool:
        """Whether it is installed with the package."""
        return self.folder in PACKAGES

    @property
    def is_protocol(self) -> bool:
        """Whether it is a pure protocol module."""
        return self.is_package_code and "protocol" in PurePosixPath(self.path).parent.parts

    def imports(self) -> Iterator[tuple[int, str]]:
        """Line and absolute name of every import, also inside functions."""
        package = ("ftrain", *PurePosixPath(self.path).parent.parts)
        for node in self.nodes:
            if isinstance(node, ast.Import):
                for alias in node.names:
                    yield node.lineno, alias.name
            elif isinstance(node, ast.ImportFrom):
                start = package[: len(package) - node.level + 1] if node.level else ()
                base = ".".join((*start, *(node.module or "").split("."))).strip(".")
                for alias in node.names:
                    yield node.lineno, f"{base}.{alias.name}"

    def calls(self) -> Iterator[tuple[ast.Call, str]]:
        """Every call with the called name as written, such as ``time.sleep``."""
        for node in self.nodes:
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name | ast.Attribute):
                yield node, ast.unparse(node.func)

    def has_comment_beside(self, line: int) -> bool:
        """Whether a comment stands on the line, or on the one before or after it."""
        return any("#" in text for text in self.text.splitlines()[max(0, line - 2) : line + 1])

    def functions(self) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
        """Every function and method."""
        for node in self.nodes:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                yield node


Complaints = Iterator[tuple[int, str]]


def import_direction(source: Source) -> Complaints:
    """Imports go only downward, in the order of IMPORT_ORDER."""
    if not source.is_package_code:
        return
    own = _position(source.path.replace("/", "."))
    for line, name in source.imports():
        parts = name.split(".")
        if parts[0] in PACKAGES:
            yield line, f"imports {name}: write ftrain.{name}"
        elif parts[0] == "ftrain" and _position(".".join(parts[1:])) < own:
            yield line, f"{IMPORT_ORDER[own]} must not import {name}"


def _position(module: str) -> int:
    """The module's place in IMPORT_ORDER; the rest of the import root comes last."""
    found = (n for n, layer in enumerate(IMPORT_ORDER) if f"{module}.".startswith(f"{layer}."))
    return next(found, len(IMPORT_ORDER))


def protocol_purity(source: Source) -> Complaints:
    """Protocol modules use values and arithmetic only: no clock, randomness, I/O or torch."""
    if not source.is_protocol:
        return
    for line, name in source.imports():
        if name.split(".")[0] == "ftrain":
            pure = "protocol" in name.split(".")
            pure = pure or any(
                f"{name}.".startswith(f"{module}.") for module in PURE_FTRAIN_MODULES
            )
        else:
            pure = name.split(".")[0] in PURE_MODULES
        if not pure:
            yield line, f"a protocol module must not import {name}"
    for call, name in source.calls():
        if name in IMPURE_CALLS:
            yield call.lineno, f"a protocol module must not call {name}"


def environment_reads(source: Source) -> Complaints:
    """Only comms/environment.py knows the process environment."""
    if not source.is_package_code or source.path == "comms/environment.py":
        return
    names = {"environ", "environb", "getenv", "getenvb", "putenv", "unsetenv"}
    for node in source.nodes:
        if isinstance(node, ast.Attribute) and node.attr in names:
            if ast.unparse(node.value) == "os":
                yield node.lineno, f"uses os.{node.attr}: ask comms/environment.py"
        elif isinstance(node, ast.ImportFrom) and node.module == "os":
            for alias in node.names:
                if alias.name in names:
                    yield node.lineno, f"imports os.{alias.name}: ask comms/environment.py"


def device_calls(source: Source) -> Complaints:
    """Only checkpoint/device.py calls CUDA, and only process_group.py detects backends."""
    if not source.is_package_code:
        return
    homes = {
        "checkpoint/device.py": ("torch.cuda", "torch.accelerator", "torch.random.fork_rng"),
        "runtime/base/process_group.py": (".get_backend", ".get_backend_config", "._get_backend"),
    }
    used = [(n.lineno, ast.unparse(n)) for n in source.nodes if isinstance(n, ast.Attribute)]
    for line, name in (*used, *source.imports()):
        for home, names in homes.items():
            if source.path != home and any(f"{one}." in f"{name}." for one in names):
                yield line, f"uses {name}: ask {home}"


def script_reading(source: Source) -> Complaints:
    """Only runtime/script/ reads the script's source, bytecode and variables.  Nobody calls eval.

    Other code may capture stacks: each frame's module, file, function and position.
    """
    if not source.is_package_code:
        return
    is_home = source.path.startswith("runtime/script/")
    imported = [(line, name.split(".")[0]) for line, name in source.imports()]
    called = [(call.lineno, name) for call, name in source.calls()]
    for line, name in (*imported, *called):
        if name in SCRIPT_HOMES and source.path != f"runtime/script/{SCRIPT_HOMES[name]}":
            yield line, f"uses {name}: ask runtime/script/{SCRIPT_HOMES[name]}"
        elif name in SCRIPT_MODULES and not is_home:
            yield line, f"uses {name}: ask runtime/script/"
        elif name == "eval":
            yield line, "eval runs the script's code: ask runtime/script/expressions.py"
    for node in () if is_home else source.nodes:
        # A string may be for getattr().
        name = node.value if isinstance(node, ast.Constant) else getattr(node, "attr", "")
        if name in SCRIPT_ATTRIBUTES:
            yield node.lineno, f"uses {name}: ask runtime/script/"


def function_length(source: Source) -> Complaints:
    """A function fits on a screen."""
    for function in source.functions():
        lines = (function.end_lineno or function.lineno) - function.lineno + 1
        if lines > FUNCTION_LINES_MAX:
            yield function.lineno, f"{function.name} has {lines} lines, max {FUNCTION_LINES_MAX}"


def launch_roles(source: Source) -> Complaints:
    """A package of launch/ imports only the packages that LAUNCH_ROLES gives it."""
    role = PurePosixPath(source.path).parts[1]
    if source.folder != "launch" or role not in LAUNCH_ROLES:
        return
    for line, name in source.imports():
        parts = name.split(".")
        if parts[:2] == ["ftrain", "launch"] and parts[2] not in {role, *LAUNCH_ROLES[role]}:
            yield line, f"launch/{role} must not import {name}"


def exception_handlers(source: Source) -> Complaints:
    """No bare except; a broad one in package code says why, in a comment beside it."""
    for node in source.nodes:
        if not isinstance(node, ast.ExceptHandler):
            continue
        if node.type is None:
            yield node.lineno, "bare except"
            continue
        types = node.type.elts if isinstance(node.type, ast.Tuple) else [node.type]
        broad = {"Exception", "BaseException"} & {ast.unparse(kind) for kind in types}
        if broad and source.is_package_code and not source.has_comment_beside(node.lineno):
            yield node.lineno, f"except {broad.pop()} without a comment that says why"


def printing(source: Source) -> Complaints:
    """Only the launcher talks to the terminal."""
    if source.is_package_code and source.folder != "launch":
        for call, name in source.calls():
            if name == "print":
                yield call.lineno, "print outside launch"


def path_lookups(source: Source) -> Complaints:
    """Checkpoint code looks up paths with ``strict_path``: pathlib hides a file server's errors."""
    if source.folder == "checkpoint":
        for node in source.nodes:
            if isinstance(node, ast.Attribute) and node.attr in PATH_LOOKUPS:
                receiver = ast.unparse(node.value)
                if receiver != "os.path" and receiver.rpartition(".")[2] not in NOT_PATHS:
                    yield node.lineno, f"{receiver}.{node.attr} takes an error for a missing file"


def unpickling(source: Source) -> Complaints:
    """Nothing is unpickled, directly or through torch or numpy."""
    for line, name in source.imports():
        if name.split(".")[0] in UNPICKLERS:
            yield line, f"imports {name.split('.')[0]}"
    for call, name in source.calls():
        keywords = {keyword.arg: ast.unparse(keyword.value) for keyword in call.keywords}
        if name == "torch.load" and keywords.get("weights_only") != "True":
            yield call.lineno, "torch.load without weights_only=True"
        if keywords.get("allow_pickle") == "True":
            yield call.lineno, f"{name} with allow_pickle=True"


def docstrings(source: Source) -> Complaints:
    """Whatever is public says what it is for; an interface does so as a whole."""
    if not source.is_package_code:
        return
    if not ast.get_docstring(source.tree):
        yield 1, "module without docstring"
    yield from _undocumented(source.tree)
    for node in source.nodes:
        has_one = isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        if has_one and re.match(r"(Of|That|Those|Likewise)\b", ast.get_docstring(node) or ""):
            yield node.lineno, f"the docstring of {node.name} does not name its subject"


def _undocumented(scope: ast.Module | ast.ClassDef) -> Complaints:
    for node in ast.iter_child_nodes(scope):
        if not isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        decorators = {ast.unparse(decorator) for decorator in node.decorator_list}
        documented_elsewhere = {f"{node.name}.setter", "overload", "typing.overload", "override"}
        if node.name.startswith("_") or decorators & documented_elsewhere:
            continue
        if not ast.get_docstring(node):
            yield node.lineno, f"{node.name} without docstring"
        is_interface = isinstance(node, ast.ClassDef) and "Protocol" in map(_base, node.bases)
        if isinstance(node, ast.ClassDef) and not is_interface:
            yield from _undocumented(node)


def _base(node: ast.expr) -> str:
    return ast.unparse(node).partition("[")[0].rpartition(".")[2]


def annotations_future(source: Source) -> Complaints:
    """Annotations are never evaluated at import."""
    defines = any(isinstance(node, ast.ClassDef | ast.arguments) for node in source.nodes)
    if source.folder == "tests":  # they need no annotations
        return
    if defines and "__future__.annotations" not in {name for _, name in source.imports()}:
        yield 1, "without `from __future__ import annotations`"


def unfinished_marks(source: Source) -> Complaints:
    """What is not done is not in the tree."""
    for number, line in enumerate(source.text.splitlines(), 1):
        if found := UNFINISHED.search(line):
            yield number, f"unfinished: {found.group()}"


def sleeping(source: Source) -> Complaints:
    """No sleep stands for work; where there is nothing to wait for, a comment beside it says so."""
    if source.is_package_code:
        for call, name in source.calls():
            if name in {"time.sleep", "sleep"} and not source.has_comment_beside(call.lineno):
                yield call.lineno, "sleeps without a comment that says why nothing can be awaited"


def message_terms(source: Source) -> Complaints:
    """Messages use the manual's words, and an epoch is a pass over the data."""
    if not source.is_package_code:
        return
    skipped = {id(node.value) for node in source.nodes if isinstance(node, ast.Expr)}  # docstrings
    for node in source.nodes:
        if id(node) in skipped or not isinstance(node, ast.JoinedStr | ast.Constant):
            continue
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        skipped.update(map(id, parts))
        text = "".join(str(p.value) if isinstance(p, ast.Constant) else "{}" for p in parts)
        found = OLD_TERMS.search(text) or (
            source.folder != "runtime" and NUMBERED_EPOCH.search(text)
        )
        if found and " " in text:
            yield node.lineno, f"a message says {found.group()!r}: see ARCHITECTURE.md's glossary"


def patching(source: Source) -> Complaints:
    """In a rank, only runtime/base/patching/ replaces what belongs to another library."""
    in_rank = source.path.startswith(("runtime/", "launch/worker/", "launch/common/"))
    if not in_rank or source.path.startswith("runtime/base/patching/"):
        return
    foreign = {n.rpartition(".")[2] for _, n in source.imports() if not n.startswith("ftrain")}
    foreign |= {n.asname for n in source.nodes if isinstance(n, ast.alias) and n.asname}
    for node in source.nodes:
        if isinstance(node, ast.Attribute):
            name = ast.unparse(node)
            stored = isinstance(node.ctx, ast.Store) and name not in PROCESS_SETTINGS
            if name == "sys.meta_path" or (stored and name.partition(".")[0] in foreign):
                yield node.lineno, f"changes {name}: use Patches"
    for call, name in source.calls():
        target = ast.unparse(call.args[0]).partition(".")[0] if call.args else ""
        wraps = name.removeprefix("functools.") in ("wraps", "update_wrapper")
        if wraps or (name == "setattr" and target in foreign):
            yield call.lineno, f"calls {name}: use Patches"


def runtime_layers(source: Source) -> Complaints:
    """A layer of runtime/ imports no higher one, and those below the extensions name none."""
    if source.folder != "runtime":
        return
    own = source.path.removesuffix(".py").split("/")[1]
    if own not in LAYER:
        yield 1, f"runtime/{own} is in no layer"
        return
    for line, name in source.imports():
        if lazy := ftrain._LAZY.get(name.removeprefix("ftrain.")):
            name = f"ftrain.runtime.{lazy}"
        if name.startswith("ftrain.runtime.") and LAYER[name.split(".")[2]] > LAYER[own]:
            yield line, f"{own} must not import {name}"
    for line, text in enumerate(source.text.splitlines(), 1):
        if LAYER[own] < LAYER["extensions"] and re.search(r"runtime[./]extensions", text):
            yield line, f"{own} must not name an extension"


def lifecycle_fields(source: Source) -> Complaints:
    """Only StepLifecycle assigns its fields."""
    for node in source.nodes if source.is_package_code else ():
        stored = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if stored and ast.unparse(node.value).endswith("lifecycle"):
            yield node.lineno, f"assigns {ast.unparse(node)}: call a method of the lifecycle"


RULES: tuple[Callable[[Source], Complaints], ...] = (
    import_direction,
    protocol_purity,
    environment_reads,
    device_calls,
    script_reading,
    function_length,
    launch_roles,
    exception_handlers,
    printing,
    path_lookups,
    unpickling,
    docstrings,
    annotations_future,
    unfinished_marks,
    sleeping,
    message_terms,
    patching,
    runtime_layers,
    lifecycle_fields,
)


@cache
def sources() -> list[Source]:
    """Every Python file of the repository, parsed once."""
    paths = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    paths += (ROOT / "ftrain").glob("*.py")
    return [Source(path.relative_to(ROOT).as_posix(), path.read_text()) for path in sorted(paths)]


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_repository_keeps_the_rule(rule: Callable[[Source], Complaints]) -> None:
    """The whole tree, less what is let off by name."""
    complaints, needed = [], set()
    for source in sources():
        for line, complaint in rule(source):
            if (rule.__name__, source.path) in LET_OFF:
                needed.add(source.path)
            else:
                complaints.append(f"{source.path}:{line}: {complaint}")
    stale = {path for name, path in LET_OFF if name == rule.__name__} - needed
    assert not complaints, f"{rule.__doc__}\n" + "\n".join(complaints)
    assert not stale, f"no longer needed in LET_OFF: {stale}"


HEAD = '"""Doc."""\nfrom __future__ import annotations\n'
PROTOCOL = "comms/protocol/x.py"
VIOLATIONS: list[tuple[Callable[[Source], Complaints], str, str]] = [
    (path_lookups, "checkpoint/x.py", "found = manifest_path(folder).exists()"),
    (path_lookups, "checkpoint/x.py", "found = retrying(path, path.is_dir)"),
    (path_lookups, "checkpoint/x.py", "found = self.directory.glob('*.json')"),
    (script_reading, "runtime/state/x.py", "import ast"),
    (script_reading, "launch/x.py", "from linecache import getlines"),
    (script_reading, "runtime/step/x.py", "variables = frame.f_locals"),
    (script_reading, "runtime/step/x.py", "cells = getattr(function, '__closure__', ())"),
    (script_reading, "runtime/script/x.py", "import dis"),
    (script_reading, "runtime/script/x.py", "tree = ast.parse(text)"),
    (script_reading, "runtime/script/x.py", "holds = eval(condition)"),
    (import_direction, "comms/x.py", "from ftrain.checkpoint import codec"),
    (import_direction, "comms/x.py", "def f():\n    import ftrain.launch.job"),
    (import_direction, "snapshot/x.py", "from ..recovery import faults"),
    (import_direction, "snapshot/x.py", "from ftrain import runtime"),
    (import_direction, "configs/x.py", "from ftrain.comms import errors"),
    (import_direction, "launch/x.py", "from comms import errors"),
    (import_direction, "comms/wire.py", "from ftrain.comms.fleet.protocol import messages"),
    (import_direction, "configs/parser/x.py", "from ftrain.runtime.base.patching import catalog"),
    (import_direction, "runtime/x.py", "from ftrain.fleet import Fleet"),
    (import_direction, "recovery/x.py", "from ftrain.configs.parser.resolve import resolve"),
    (protocol_purity, PROTOCOL, "import time"),
    (protocol_purity, PROTOCOL, "from torch import Tensor"),
    (protocol_purity, PROTOCOL, "def f():\n    from random import random"),
    (protocol_purity, PROTOCOL, "from ftrain.comms import wire"),
    (protocol_purity, "snapshot/protocol/deep/x.py", "import os"),
    (protocol_purity, PROTOCOL, "def f():\n    return open('x')"),
    (environment_reads, "launch/x.py", "import os\nvalue = os.environ['X']"),
    (environment_reads, "comms/x.py", "import os\nvalue = os.getenv('X')"),
    (environment_reads, "comms/x.py", "from os import environ"),
    (device_calls, "runtime/x.py", "import torch\ntorch.cuda.synchronize()"),
    (device_calls, "runtime/x.py", "from torch.cuda import Event"),
    (device_calls, "runtime/x.py", "name = dist.get_backend()"),
    (function_length, "comms/x.py", "def f():\n" + "    pass\n" * 70),
    (function_length, "tests/x.py", "class A:\n  async def f(self):\n" + "    pass\n" * 70),
    (launch_roles, "launch/coordinator/x.py", "from ftrain.launch.agent.reaper import Reaper"),
    (launch_roles, "launch/agent/x.py", "from ..coordinator import state"),
    (exception_handlers, "tests/x.py", "try:\n    f()\nexcept:\n    pass"),
    (exception_handlers, "comms/x.py", "try:\n    f()\nexcept Exception:\n    pass"),
    (exception_handlers, "comms/x.py", "try:\n    f()\nexcept (OSError, BaseException):\n    pass"),
    (printing, "comms/x.py", "print('x')"),
    (unpickling, "comms/x.py", "import pickle"),
    (unpickling, "comms/x.py", "from marshal import loads"),
    (unpickling, "examples/x.py", "import torch\ntorch.load('x')"),
    (unpickling, "examples/x.py", "import torch\ntorch.load('x', weights_only=False)"),
    (unpickling, "comms/x.py", "import numpy\nnumpy.load('x', allow_pickle=True)"),
    (docstrings, "comms/x.py", "def f(): ..."),
    (docstrings, "comms/x.py", "def _f():\n    '''That no restore undoes.'''"),
    (docstrings, "comms/x.py", "class A:\n    '''Doc.'''\n    def f(self): ..."),
    (annotations_future, "comms/x.py", "def f(x: int) -> int: ..."),
    (unfinished_marks, "tests/x.py", "# TODO: later"),
    (unfinished_marks, "comms/x.py", "def f():\n    raise NotImplementedError"),
    (sleeping, "comms/x.py", "import time\ntime.sleep(1)"),
    (patching, "runtime/x.py", "import torch\ntorch.autograd.backward = f"),
    (patching, "runtime/x.py", "import torch.distributed as dist\nsetattr(dist.Work, 'wait', f)"),
    (patching, "launch/worker/x.py", "import functools\n@functools.wraps(f)\ndef g(): ..."),
    (patching, "runtime/x.py", "import sys\nsys.meta_path.insert(0, finder)"),
    (runtime_layers, "runtime/step/x.py", "from ftrain.runtime.extensions.pipeline import stage"),
    (runtime_layers, "runtime/base/x.py", "def f():\n    from ..state import sharding"),
    (runtime_layers, "runtime/state/x.py", "load('ftrain.runtime.extensions.trackers.hooks')"),
    (runtime_layers, "runtime/extensions/x.py", "from ftrain import Session"),
    (runtime_layers, "runtime/session.py", "import ftrain.runtime.integrations.driver"),
    (runtime_layers, "runtime/sixth/x.py", ""),
    (lifecycle_fields, "runtime/session.py", "a, self._lifecycle.on_stop = 1, None"),
    (message_terms, "recovery/x.py", "text = f'step {step} of epoch {number}'"),
    (message_terms, "runtime/x.py", "raise StateError('the image is torn')"),
]
ALLOWED: list[tuple[Callable[[Source], Complaints], str, str]] = [
    (script_reading, "runtime/script/x.py", "import ast\nvariables = frame.f_locals"),
    (script_reading, "runtime/step/x.py", "place = frame.f_code.co_filename, frame.f_lineno"),
    (
        import_direction,
        "snapshot/x.py",
        "from ftrain.checkpoint import device\nimport ftrain.configs",
    ),
    (import_direction, "launch/x.py", "from ftrain.comms.errors import FtrainError\nimport torch"),
    (protocol_purity, PROTOCOL, "import hmac\nfrom collections.abc import Iterator"),
    (protocol_purity, PROTOCOL, "from ftrain.comms.protocol import messages"),
    (protocol_purity, PROTOCOL, "from ftrain.comms.errors import ProtocolError"),
    (protocol_purity, "comms/x.py", "import time"),
    (environment_reads, "comms/environment.py", "import os\nvalue = os.environ['X']"),
    (environment_reads, "examples/x.py", "import os\nvalue = os.environ['X']"),
    (function_length, "comms/x.py", "def f():\n" + "    pass\n" * 69),
    (exception_handlers, "comms/x.py", "try:\n    f()\nexcept OSError:\n    pass"),
    (
        exception_handlers,
        "comms/x.py",
        "try:\n    f()\nexcept Exception:  # the thread's root\n    g()",
    ),
    (printing, "launch/x.py", "print('x')"),
    (path_lookups, "checkpoint/x.py", "found = strict_path.exists(path) and watch.claim.exists()"),
    (unpickling, "examples/x.py", "import torch\ntorch.load('x', weights_only=True)"),
    (docstrings, "comms/x.py", "def _f(): ...\nclass _A:\n    def f(self): ..."),
    (docstrings, "tests/x.py", "def f(): ..."),
    (docstrings, "comms/x.py", "class A(Protocol[T]):\n    '''Doc.'''\n    def f(self): ..."),
    (message_terms, "runtime/x.py", "text = f'batch {batch} of epoch {number}'"),
    (message_terms, "comms/x.py", "role, text = 'smp', f'generation {formation.epoch} runs'"),
    (sleeping, "tests/x.py", "import time\ntime.sleep(1)"),
    (sleeping, "comms/x.py", "import time\ntime.sleep(1)  # a word in shared memory has no event"),
]


@pytest.mark.parametrize(("rule", "path", "text"), VIOLATIONS)
def test_rule_catches(rule: Callable[[Source], Complaints], path: str, text: str) -> None:
    """A planted violation."""
    head = "" if rule is annotations_future else HEAD
    assert list(rule(Source(path, head + text)))


@pytest.mark.parametrize(("rule", "path", "text"), ALLOWED)
def test_rule_lets_pass(rule: Callable[[Source], Complaints], path: str, text: str) -> None:
    """Its innocent neighbour."""
    assert not list(rule(Source(path, HEAD + text)))


def test_every_rule_has_a_violation() -> None:
    """A rule that nothing shows to work is no rule."""
    assert {rule for rule, _, _ in VIOLATIONS} == set(RULES)


def prefixes(module):
    return itertools.accumulate(module.split("."), "{}.{}".format)


def imports_among(modules: list[Source]) -> Iterator[tuple[str, str]]:
    """Pairs of a module and one that it imports, also in a function or only for type checks."""
    paths = (f"ftrain/{one.path.removeprefix('ftrain/')}" for one in modules)
    dotted = (one.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for one in paths)
    named = dict(zip(dotted, modules, strict=True))
    for module, source in named.items():
        names = (name if name in named else name.rpartition(".")[0] for _, name in source.imports())
        yield from ((module, name) for name in set(names) & named.keys() - {module})


def cycle_in(edges: Iterable[tuple[str, str]]) -> list[str]:
    sorter = graphlib.TopologicalSorter()
    for importer, imported in edges:
        sorter.add(importer, imported)
    try:
        sorter.prepare()
    except graphlib.CycleError as error:
        return error.args[1]
    return []


def import_cycle(modules: list[Source]) -> list[str]:
    """A cycle among the files and subfolders of any folder."""
    siblings = []
    for module, name in imports_among(modules):
        pairs = zip(prefixes(module), prefixes(name), strict=False)
        siblings += [(a, b) for a, b in pairs if a != b][:1]
    return cycle_in(siblings)


def test_no_module_imports_itself_through_others() -> None:
    """Across packages, and through an ``__init__.py``, which the checks of folders don't see."""
    modules = [one for one in sources() if one.is_package_code or one.folder == "ftrain"]
    assert cycle_in(imports_among(modules)) == []
    others = [one for one in modules if one.path != "comms/errors.py"]
    planted = Source("comms/errors.py", "def f():\n    import ftrain")
    assert "ftrain" in cycle_in(imports_among([*others, planted]))


def test_imports_in_the_runtime_go_one_way() -> None:
    """Also with a planted cycle that exists only between a folder and a file."""
    runtime = [one for one in sources() if one.folder == "runtime"]
    assert import_cycle(runtime) == []
    planted = Source("runtime/step/monitor/new.py", "def f():\n    from .. import generation")
    assert "ftrain.runtime.step.monitor" in import_cycle([*runtime, planted])


@pytest.mark.parametrize(
    "package", ["launch", "recovery", "snapshot", "checkpoint", "comms", "configs"]
)
def test_imports_within_a_package_go_one_way(package) -> None:
    assert import_cycle([one for one in sources() if one.folder == package]) == []


def test_a_package_docstring_lists_its_files() -> None:
    """All of them, and none that is gone."""
    complaints = []
    for source in sources():
        folder = (ROOT / source.path).parent
        if not source.is_package_code or not source.path.endswith("/__init__.py"):
            continue
        named = set(re.findall(r"``([\w/]+(?:\.py|/))``", ast.get_docstring(source.tree)))
        present = {path.name for path in folder.glob("[!_]*.py")}
        present |= {f"{path.parent.name}/" for path in folder.glob("*/__init__.py")}
        complaints += [f"{source.path} lacks {name}" for name in present - named]
        gone = (name for name in named if not any((at / name).exists() for at in (folder, ROOT)))
        complaints += [f"{source.path} names {name}, which does not exist" for name in gone]
    assert not complaints, "\n".join(sorted(complaints))


def test_import_root_links_to_the_folders() -> None:
    """``ftrain/`` holds a relative link to each package, which is one."""
    for package in PACKAGES:
        link = ROOT / "ftrain" / package
        assert link.readlink() == Path("..") / package
        assert (link / "__init__.py").is_file()


def test_test_modules_have_distinct_names() -> None:
    """Test folders are no packages, so pytest can't import two modules of one name."""
    names = Counter(path.name for path in MODULES)
    repeated = [str(path) for path in MODULES if names[path.name] > 1]
    assert not repeated, "rename one: tests import modules by their files' names"
