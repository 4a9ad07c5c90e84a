"""Finds the library imports at the start of a script, without running the script.

The fork server can run these imports in advance, because nothing before them affects them.  The
*scan* reads the statements in order, and follows imports into the script's own modules.  It *ends*
at the first statement that could affect a later import: anything but an import, a definition, or a
constant assigned to an environment variable.  A lazy import is never run in advance, and a
statement that may resolve one ends the scan.

The rest of the script's code is still *searched* for top-level imports and for writes to the
environment, so that the fork server can tell what else is safe to import early.  An editable
install has hundreds of modules, so that search is done on demand, one file at a time.
"""

from __future__ import annotations

import ast
import importlib.metadata
import importlib.util
import os
import re
import sys
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from ftrain.comms.environment import has_lazy_imports
from ftrain.comms.host.source_files import FileStamp, is_installed, is_library_file, stamp_file
from ftrain.runtime.script.guesses import StartGuesses
from ftrain.runtime.script.source import parse
from ftrain.runtime.script.syntax import last_name

ANY_VARIABLE = "*"  # stands for a name that is computed at run time

# start() reads about this much source, which takes about a tenth of a second.
_START_BYTES = 1 << 19
# Under ``-m`` these count as libraries too.  Their ``__init__`` has a call that would end the scan.
_LIBRARY_PROGRAMS = frozenset({"torchtitan"})
_ENVIRONMENT_WRITERS = frozenset({"setdefault", "update", "pop", "popitem", "clear"})


@dataclass(frozen=True, slots=True)
class Import:
    """One import statement: ``import module``, or ``from module import names``."""

    module: str
    names: tuple[str, ...] = ()

    def __str__(self) -> str:
        """Return the import statement as Python source."""
        if self.names:
            return f"from {self.module} import {', '.join(self.names)}"
        return f"import {self.module}"


@dataclass(frozen=True, slots=True)
class SetVariable:
    """A statement that sets an environment variable to a constant.

    It is ``os.environ[name] = value`` if ``overwrite`` is true, and otherwise
    ``os.environ.setdefault(name, value)``.
    """

    name: str
    value: str
    overwrite: bool


@dataclass(slots=True)
class ScriptImports:
    """What a scan has found: the statements to run in advance, and facts about the other code.

    ``statements`` is complete after ``ScriptScanner.start()``.  The other fields are complete only
    once ``ScriptScanner.advance()`` has returned False.
    """

    # The fork server may run these statements in advance.  They are in the script's order.
    statements: list[Import | SetVariable] = field(default_factory=list)
    # The script uses these attributes of imported names somewhere, as "transformers.Trainer".
    attributes: list[str] = field(default_factory=list)
    # The script imports these packages, and writes these environment variables, after the scan's
    # end.
    later_packages: set[str] = field(default_factory=set)
    later_variables: set[str] = field(default_factory=set)
    # The script assigns or deletes attributes of these packages.
    patched: set[str] = field(default_factory=set)
    files: list[FileStamp] = field(default_factory=list)


class ScriptScanner:
    """Scans a script and its own modules, and collects the result in ``found``.

    Call :meth:`start` once, and then :meth:`advance` for the rest of the result.

    Args:
        target: the script's path, or the name of a module for ``python -m``.
        module: whether ``target`` is a module's name.
        directory: the first entry of the script's ``sys.path``.
    """

    def __init__(self, target: str, *, module: bool, directory: str) -> None:
        self.found = ScriptImports()
        self._target = target
        self._is_module = module
        self._directory = directory
        self._own_package = target.partition(".")[0] if module else ""
        self._ended = False
        self._paths: set[str] = set()  # of the script's own files, read or not
        self._unread: deque[tuple[str, str, str]] = deque()  # path, module name, package
        self._unsearched: deque[ast.Module] = deque()
        self._read_bytes = 0
        self._replayed: set[ast.AST] = set()
        self._used: dict[str, None] = {}
        self._lazy_names: set[str] = set()  # the variables that lazy imports have bound
        self._lazy_modules: dict[str, Collection[str] | None] = {}  # each module's; None: unknown

    def start(self) -> None:
        """Fill ``found.statements`` with the statements that the fork server may run in advance.

        It then parses more of the script's own modules, up to a size limit, to list the script's
        files in ``found.files``.  That list is used to notice edits.
        """
        if self._is_module:
            self._follow_main_module(self._target)
        else:
            self._follow_file(os.path.abspath(self._target), "__main__", package="")
        while self._unread and self._read_bytes < _START_BYTES:
            self._read(*self._unread.popleft())

    def advance(self) -> bool:
        """Parse or search one more of the script's files, and return whether there was one.

        The findings go into ``found``, which is complete once this has returned False.
        """
        if self._unread:
            self._read(*self._unread.popleft())
            return True
        if self._unsearched:
            try:
                self._search(self._unsearched.popleft())
            except RecursionError:
                # An expression is nested too deeply to scan.
                self._end_unknown()
            return True
        # A lazy module that is loaded early would keep what the script replaces before its use.
        patched = self.found.patched
        self.found.attributes = [one for one in self._used if one.partition(".")[0] not in patched]
        return False

    def _search(self, tree: ast.Module) -> None:
        """Record what one parsed file does anywhere in its code, even inside functions:

        - the environment variables that it writes, except those set in ``found.statements``;
        - the attributes of imported names that it uses, such as ``transformers.Trainer``;
        - the packages that it patches, by assigning or deleting an attribute.
        """
        nodes = list(ast.walk(tree))
        aliases = dict(pair for node in nodes for pair in _aliases(node))
        for node in nodes:
            if node not in self._replayed:
                self.found.later_variables.update(_written_variables(node))
            if isinstance(node, ast.Attribute) and (name := _dotted(node, aliases)):
                self._used[name] = None
            if patched_name := _patched(node, aliases):
                self.found.patched.add(patched_name.partition(".")[0])

    def _follow_main_module(self, name: str) -> None:
        """Scan the files that ``python -m name`` runs: the parent packages, and then the module."""
        specs = list(_find_specs(f"{name}.__main__"))
        if self._own_package in _LIBRARY_PROGRAMS:
            package, self._own_package = self._own_package, ""
            self._follow_import(Import(package))
            specs = specs[-1:]
        for spec in specs:
            self._follow_spec(spec, "__main__" if spec is specs[-1] else spec.name)

    def _follow_file(self, path: str, name: str, package: str) -> None:
        """Add one of the script's own files to ``found.files``, and scan it as the module ``name``.

        A file that was added before is skipped.  If the scan has ended, the file is queued to be
        read later.  ``package`` is the base for the file's relative imports.
        """
        if path in self._paths:
            return
        self._paths.add(path)
        self.found.files.append(stamp_file(path))
        if self._ended:
            self._unread.append((path, name, package))
        else:
            self._read(path, name, package)

    def _read(self, path: str, name: str, package: str) -> None:
        try:
            source = Path(path).read_bytes()
            tree = parse(source)
            self._read_bytes += len(source)
            self._unsearched.append(tree)
            self._follow_block(tree.body, name, package)
        except OSError, SyntaxError, ValueError, RecursionError:
            # If the file really has an error, the ranks will report it.
            self._end_unknown()

    def _end_unknown(self) -> None:
        """End the scan at unreadable code, and record that any environment variable may be set."""
        self._ended = True
        self.found.later_variables.add(ANY_VARIABLE)

    def _follow_spec(self, spec: ModuleSpec, name: str) -> None:
        # A namespace package has no origin, and no code.
        if spec.origin is not None:
            self._follow_file(spec.origin, name, spec.parent or "")

    def _follow_block(self, block: Sequence[ast.stmt], name: str, package: str) -> None:
        for node in block:
            if isinstance(node, ast.Import | ast.ImportFrom):
                for statement in _imports(node, package):
                    self._follow_import(statement, is_lazy=self._is_lazy(node, statement, name))
            elif any(_mentions(target, {"__lazy_modules__"}) for target in _targets(node)):
                self._lazy_modules[name] = _listed_modules(node)
                self._ended |= not _is_definition(node)
            elif isinstance(node, ast.If) and (taken := _known_condition(node, name)) is not None:
                self._follow_block(node.body if taken else node.orelse, name, package)
            elif isinstance(node, ast.Try):
                # The handlers are skipped, because an import that fails ends the preloading.
                self._follow_block([*node.body, *node.orelse, *node.finalbody], name, package)
            elif not self._ended and (assignment := _constant_assignment(node)):
                self.found.statements.append(assignment)
                self._replayed.update(ast.walk(node))
            elif not _is_definition(node) or _mentions(node, self._lazy_names):
                self._ended = True

    def _is_lazy(self, node: ast.Import | ast.ImportFrom, statement: Import, name: str) -> bool:
        """Whether an import of the module ``name`` may be lazy.  If so, it notes its variables."""
        # Importing a variable that is lazy in another of the script's modules resolves it.
        self._ended |= not self._lazy_names.isdisjoint(statement.names)
        listed = self._lazy_modules.get(name, ())
        is_listed = hasattr(sys, "lazy_modules") and (listed is None or statement.module in listed)
        if is_lazy := bool(getattr(node, "is_lazy", False)) or is_listed or has_lazy_imports():
            self._lazy_names.update(a.asname or a.name.partition(".")[0] for a in node.names)
        return is_lazy

    def _follow_import(self, statement: Import, *, is_lazy: bool = False) -> None:
        top = statement.module.partition(".")[0]
        spec = next(_find_specs(top), None)
        if spec is not None and self._is_own(spec):
            self._ended |= is_lazy  # so that its files are only searched
            for name in statement.names or ("",):
                for found in _find_specs(f"{statement.module}.{name}".rstrip(".")):
                    self._follow_spec(found, found.name)
        elif top in sys.stdlib_module_names:
            return
        elif is_lazy:
            self.found.later_packages.add(top)
        elif spec is None or self._ended or self._requires_own_code(top):
            self._ended = True
            self.found.later_packages.add(top)
        else:
            self.found.statements.append(statement)

    def _requires_own_code(self, library: str) -> bool:
        """Whether ``library`` declares a requirement that is the user's code and not imported yet.

        An example is peft with a git clone of transformers.  A fork server that had loaded the
        user's code would have to be restarted, and import torch again, so it avoids such a library.
        """
        specs = (next(_find_specs(name), None) for name in _missing_requirements(library))
        return any(spec is not None and spec.origin and self._is_own(spec) for spec in specs)

    def _is_own(self, spec: ModuleSpec) -> bool:
        """Whether a module is the user's own code, and not an installed library.

        Editable installs and folders on PYTHONPATH count as the user's.  ftrain never does.
        """
        if spec.name == "ftrain":
            return False
        paths = [spec.origin] if spec.origin else list(spec.submodule_search_locations or ())
        if spec.name in sys.stdlib_module_names:
            return any(os.path.dirname(path) == self._directory for path in paths)
        installed = all(
            is_library_file(path, self._directory) or is_installed(path) for path in paths
        )
        return spec.name == self._own_package or not installed


def imported_packages(source: bytes) -> set[str]:
    """The top-level packages that a file imports anywhere; "" for ``from . import x``.

    Raises:
        SyntaxError, ValueError: the text is not Python.
    """
    modules = []
    for node in ast.walk(parse(source)):
        if isinstance(node, ast.ImportFrom):
            modules.append(node.module or "")
        elif isinstance(node, ast.Import):
            modules += (alias.name for alias in node.names)
    return {module.partition(".")[0] for module in modules}


def _find_specs(name: str) -> Iterator[ModuleSpec]:
    """Yield the specs of ``a``, ``a.b`` and ``a.b.c`` for the name ``a.b.c``, importing nothing.

    It stops at the first of these modules that does not exist.
    """
    top, *rest = name.split(".")
    try:
        spec = importlib.util.find_spec(top)
    except ImportError, ValueError:
        return
    prefix = ""
    while spec is not None:
        locations = spec.submodule_search_locations
        # Looked up by its last part: the path of a namespace package needs its imported parent.
        whole = ModuleSpec(prefix + spec.name, None, origin=spec.origin)
        whole.submodule_search_locations = None if locations is None else list(locations)
        yield whole
        if not rest or locations is None:
            return
        prefix = f"{whole.name}."
        spec = PathFinder.find_spec(rest.pop(0), whole.submodule_search_locations)


def _missing_requirements(library: str) -> list[str]:
    """Return the unconditional requirements of ``library`` that are not imported yet.

    They come from its package metadata.  The list is also empty if there is no metadata, or if the
    library itself is already imported.
    """
    try:
        lines = [] if library in sys.modules else importlib.metadata.requires(library) or []
    except ImportError, OSError, ValueError:  # it has no metadata under this name
        return []
    names = (re.split(r"[^\w-]", line)[0].replace("-", "_") for line in lines if ";" not in line)
    return [name for name in names if name not in sys.modules]


def _imports(node: ast.Import | ast.ImportFrom, package: str) -> list[Import]:
    if isinstance(node, ast.Import):
        return [Import(alias.name) for alias in node.names]
    parts = package.split(".")
    base = parts[: len(parts) - node.level + 1] if node.level else []
    module = ".".join(part for part in (*base, node.module) if part)
    return [Import(module, tuple(alias.name for alias in node.names))]


def _targets(node: ast.stmt) -> list[ast.expr]:
    if isinstance(node, ast.AnnAssign | ast.AugAssign):
        return [node.target]
    return node.targets if isinstance(node, ast.Assign) else []


def _mentions(node: ast.AST, names: Collection[str]) -> bool:
    return bool(names) and any(last_name(part) in names for part in ast.walk(node))


def _listed_modules(node: ast.stmt) -> Collection[str] | None:
    """The names in an assignment to ``__lazy_modules__``; None unless they are all written out."""
    match node:
        case ast.Assign(value=value) | ast.AnnAssign(value=value):
            if isinstance(value, ast.List | ast.Tuple | ast.Set):
                names = [str(one.value) for one in value.elts if isinstance(one, ast.Constant)]
                return names if len(names) == len(value.elts) else None
    return None


def _known_condition(node: ast.If, module_name: str) -> bool | None:
    return {
        "TYPE_CHECKING": False,
        "typing.TYPE_CHECKING": False,
        "__name__ == '__main__'": module_name == "__main__",
    }.get(ast.unparse(node.test))


def _constant_assignment(node: ast.stmt) -> SetVariable | None:
    match node:
        case ast.Assign(
            [ast.Subscript(target, ast.Constant(str(name)))], ast.Constant(str(value))
        ) if ast.unparse(target) == "os.environ":
            return SetVariable(name, value, overwrite=True)
        case ast.Expr(ast.Call(function, [ast.Constant(str(name)), ast.Constant(str(value))])) if (
            ast.unparse(function) == "os.environ.setdefault"
        ):
            return SetVariable(name, value, overwrite=False)
    return None


def _is_definition(node: ast.stmt) -> bool:
    """Whether a statement only defines names, and so can't affect a later import.

    Examples are ``def``, ``class`` and ``SIZE = 8``; a docstring and ``pass`` count too.  The
    result is False if the statement uses the environment or ``sys.modules``, or runs a call or a
    decorator that is not known to be harmless.
    """
    match node:
        case ast.Pass() | ast.Expr(ast.Constant()):
            return True
        case ast.Assign(targets, value):
            return all(map(_is_names, targets)) and _is_harmless(value)
        case ast.AnnAssign(ast.Name(), _, value):
            return value is None or _is_harmless(value)
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            parts: list[ast.AST] = [node.args]
        case ast.ClassDef() if all(map(_is_definition, node.body)):
            parts = [*node.bases, *node.keywords]
        case _:
            return False
    parts += [d if isinstance(d, ast.Call) else ast.Call(d, [], []) for d in node.decorator_list]
    return all(map(_is_harmless, parts))


def _is_names(target: ast.expr) -> bool:
    if isinstance(target, ast.Tuple):
        return all(map(_is_names, target.elts))
    return isinstance(target, ast.Name)


def _is_harmless(expression: ast.AST) -> bool:
    """Whether evaluating the expression neither affects later imports nor depends on them.

    It must not mention ``environ`` or ``modules``, and may call only functions on a list of
    harmless ones.
    """
    harmless = StartGuesses.CALLS_WITHOUT_EFFECT_ON_IMPORTS
    return not any(
        last_name(node) in ("environ", "modules")
        or (isinstance(node, ast.Call) and last_name(node.func) not in harmless)
        for node in ast.walk(expression)
    )


def _written_variables(node: ast.AST) -> list[str]:
    match node:
        case ast.Subscript(target, key, ast.Store() | ast.Del()) if last_name(target) == "environ":
            keys = [key]
        case ast.Call(ast.Attribute(target, method), keys) if (
            last_name(target) == "environ" and method in _ENVIRONMENT_WRITERS
        ):
            pass
        case ast.Call(function) if last_name(function) in ("putenv", "load_dotenv"):
            keys = []
        case _:
            return []
    return [str(keys[0].value) if keys and isinstance(keys[0], ast.Constant) else ANY_VARIABLE]


def _aliases(node: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield each name that an import statement binds, with the dotted name that it stands for.

    ``import numpy as np`` gives ``("np", "numpy")``.  Relative imports and other nodes give
    nothing.
    """
    if isinstance(node, ast.Import):
        for alias in node.names:
            top = alias.name.partition(".")[0]
            yield (alias.asname, alias.name) if alias.asname else (top, top)
    elif isinstance(node, ast.ImportFrom) and not node.level:
        for alias in node.names:
            yield alias.asname or alias.name, f"{node.module}.{alias.name}"


def _dotted(node: ast.AST, aliases: dict[str, str]) -> str:
    """Return the full dotted name of an expression, with its import alias resolved.

    After ``import transformers as hf``, ``hf.Trainer`` gives "transformers.Trainer".  The result is
    "" unless the expression starts with a name in ``aliases``.
    """
    if isinstance(node, ast.Attribute):
        owner = _dotted(node.value, aliases)
        return owner and f"{owner}.{node.attr}"
    return aliases.get(node.id, "") if isinstance(node, ast.Name) else ""


def _patched(node: ast.AST, aliases: dict[str, str]) -> str:
    match node:
        case ast.Attribute(owner, _, ast.Store() | ast.Del()):
            return _dotted(owner, aliases)
        case ast.Call(ast.Name("setattr"), [owner, *_]):
            return _dotted(owner, aliases)
    return ""
