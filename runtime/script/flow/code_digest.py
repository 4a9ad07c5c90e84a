"""Computes a digest of the script's code without its logging, and lists the values that it reads.

A launch compares the digest and those values with a saved run's, to tell whether it is the same
experiment.  An edit of the logging alone should not matter, so *idle* statements are removed first.
They do nothing that training could see: a call that only logs or saves, for example, or an ``if``
with only such calls in it.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial
from types import FrameType, FunctionType
from typing import Any

import xxhash

from ftrain.runtime.script.flow.callees import Names, may_train
from ftrain.runtime.script.flow.program import mutates
from ftrain.runtime.script.frames import local_scope, module_name
from ftrain.runtime.script.guesses import Rules, words
from ftrain.runtime.script.loop import AnyLoop, loops_around
from ftrain.runtime.script.source import definitions_of, file_of, forget_files
from ftrain.runtime.script.syntax import chain, children_of, has_line, last_name, nodes_in

_RETURN_LOSS = {"forward", "training_step", "compute_loss"}
_SESSION_LOOPS = {"steps", "epochs", "begin_step"}
# The fields of a node that hold statements.
_BLOCKS = {"body", "orelse", "finalbody", "handlers", "cases"}


@dataclass(frozen=True, slots=True)
class Read:
    """One read of a variable, with the attributes and string keys that follow it.

    For ``cfg.optim["lr"]``, ``variable`` is "cfg", and ``steps`` is ``("optim", "lr")``.
    """

    variable: str
    steps: tuple[str, ...] = ()

    # The entries of `steps` that are written with a dot, and not as a key.
    attributes: tuple[str, ...] = ()

    # Whether the value is used in a call that is a statement, and so is made for its effect.
    is_passed: bool = False


@dataclass(frozen=True, slots=True)
class Code:
    """What a launch compares of one function, or of a frame's training loops, without logging.

    It has the code's digest, the outside variables that the code reads, and the attributes that it
    uses or sets.  The digest is "" if the code only logs.
    """

    digest: str

    # What the statements read of the variables that they don't assign.
    reads: tuple[Read, ...]

    # The attributes of ``self`` that they use, and those that they set or change.
    called: frozenset[str]
    written: frozenset[str]

    # The names whose values reach a backward pass.
    of_loss: frozenset[str]


@dataclass(frozen=True, slots=True)
class RunningLoops:
    """The training loops of one running function or module, as syntax trees to hash and analyse.

    These are its outermost running loop, and its other loops that call ``steps()``, ``epochs()`` or
    ``begin_step()``.  A loop around the Session's creation, such as a sweep, does not count.
    """

    # The module's name, followed by ":" and the qualified name if it is a function.
    scope: str
    names: Names

    # `current` has the loops that the frame is in.  `nodes` adds its other loops over a Session.
    current: tuple[AnyLoop, ...]
    nodes: tuple[AnyLoop, ...]


def code_of(function: FunctionType, *, released: bool = False, owner: object = None) -> Code | None:
    """Returns the digest of a function without its logging, and the variables that it reads.

    The result is None if the function's source can't be read.

    Args:
        released: recognize logging as ftrain 0.5.0 did, to compare with a run that it saved.
        owner: a method's ``self``, whose attributes may hold loggers.
    """
    nodes = definitions_of(function)
    if not nodes:
        return None
    return _without_logging(
        nodes, None if released else Names.of_function(function, nodes[0], owner)
    )


def running_loops(frame: FrameType, set_up_line: int) -> RunningLoops | None:
    """Returns the training loops of the frame's function or module; None if it is in none now.

    These are the outermost loop that the frame is in, and any other outermost loop there that calls
    ``steps()``, ``epochs()`` or ``begin_step()``.  ``set_up_line`` is the frame's line when the
    Session was created.  Loops around that line, such as a sweep's, are ignored.
    """
    tree = file_of(frame.f_code.co_filename).tree
    functions = [node for node in nodes_in(tree) if _is_function_at(node, frame)]
    scope = functions[-1] if functions else tree
    loops = _outer_loops(scope, set_up_line)
    current = tuple(loops_around(loops, frame.f_lineno))
    if not current:
        return None
    nodes = tuple(loop for loop in loops if loop in current or _is_over_session(loop))
    key = local_scope(frame) if functions else module_name(frame)
    return RunningLoops(key, Names.of_frame(frame, scope, nodes), current, nodes)


def loops_of(frame: FrameType, set_up_line: int, *, released: bool = False) -> Code | None:
    """Returns the digest of the frame's training loops without logging, and what they read.

    The result is None if the frame is in no training loop.

    Args:
        set_up_line: the line that the frame was at when the Session was created.  Loops around
            that line, such as a sweep's, are not training loops.
        released: recognize logging as ftrain 0.5.0 did, to compare with a run that it saved.
    """
    loops = running_loops(frame, set_up_line)
    if loops is None:
        return None
    return _without_logging(loops.nodes, None if released else loops.names)


def forget_sources() -> None:
    """Clears the caches of parsed source files and of their digests, to free the memory."""
    forget_files()
    _code.cache_clear()


def _is_function_at(node: ast.AST, frame: FrameType) -> bool:
    is_named = isinstance(node, ast.FunctionDef) and node.name == frame.f_code.co_name
    return is_named and isinstance(node, ast.stmt) and has_line(node, frame.f_lineno)


def _outer_loops(node: ast.AST, set_up_line: int) -> list[AnyLoop]:
    loops: list[AnyLoop] = []
    for child in ast.iter_child_nodes(node):
        if isinstance(child, AnyLoop) and not has_line(child, set_up_line):
            loops.append(child)
        elif not isinstance(child, ast.FunctionDef | ast.ClassDef | ast.expr):
            loops += _outer_loops(child, set_up_line)
    return loops


def _is_over_session(loop: AnyLoop) -> bool:
    calls = (node for node in nodes_in(loop) if isinstance(node, ast.Call))
    return any(last_name(call.func) in _SESSION_LOOPS for call in calls)


def _without_logging(nodes: tuple[ast.AST, ...], names: Names | None) -> Code:
    """Returns the digest of ``nodes`` without their idle statements, and the variables they read.

    ``names`` finds the function behind each call, to tell whether it only logs.  If ``names`` is
    None, the words in the function's name decide that, as in ftrain 0.5.0.
    """
    is_idle = cache(partial(_is_idle, names=names) if names else _was_idle)
    pruner = _Pruner(is_idle)
    kept = pruner.block(nodes)
    if pruner.keeps_dicts:
        inside = (part for node in kept for part in nodes_in(node))
        read = {node.id for node in inside if isinstance(node, ast.Name) and not _is_stored(node)}
        pruner = _Pruner(is_idle, still_read=read)
        pruner.block(nodes)
    return _code(nodes, frozenset(pruner.dropped))


def _is_idle(node: ast.stmt, names: Names) -> bool:
    """Whether a statement does nothing that training could see.

    Only these kinds of statement can be idle:

    - A call that only logs or saves.
    - An ``assert``, ``if``, ``with``, ``try`` or ``for ... in x.items()`` whose own expressions
      have no effect.  The caller must check the body.
    - An assignment of a dict literal.  The caller must check that nothing reads the dict.
    """
    if isinstance(node, ast.Expr):
        return isinstance(node.value, ast.Call) and names.only_logs(node.value)
    # Any other loop than one over a dict may use up an iterator.
    if isinstance(node, ast.For):
        is_over_dict = isinstance(node.iter, ast.Call) and last_name(node.iter.func) == "items"
        return is_over_dict and not names.has_effect(node.iter)
    is_dict = isinstance(node, ast.Assign) and isinstance(node.value, ast.Dict)
    if not (is_dict or isinstance(node, ast.If | ast.With | ast.Try | ast.Assert)):
        return False
    own = (part for part in ast.iter_child_nodes(node) if isinstance(part, ast.expr | ast.withitem))
    return not any(map(names.has_effect, own))


def _was_idle(node: ast.stmt) -> bool:
    """Whether ftrain 0.5.0 counted the statement as idle.

    That release recognized a logging call by the words in its name.  Its rule is kept so that a
    digest can be compared with one that it saved.
    """
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        names = map(last_name, chain(node.value.func))
        logs = any(words(name) & Rules.RELEASED_LOGGING_CALLS for name in names)
        return logs and not may_train(node.value.args)
    if isinstance(node, ast.Assign):
        return isinstance(node.value, ast.Dict) and not may_train([node])
    return isinstance(node, ast.If | ast.With | ast.Assert)


@lru_cache(1024)
def _code(nodes: tuple[ast.AST, ...], idle: frozenset[ast.AST]) -> Code:
    kept = _Pruner(idle.__contains__, still_read=()).block(nodes)
    tree = ast.Module(
        [ast.Expr(node) if isinstance(node, ast.Lambda) else node for node in kept], []
    )
    inside = nodes_in(tree)
    assigned = {node.arg for node in inside if isinstance(node, ast.arg)}
    assigned |= {node.id for node in inside if isinstance(node, ast.Name) and _is_stored(node)}
    changed = [node for node in inside if isinstance(node, ast.Attribute) and _is_stored(node)]
    changed += _changed_in_place(inside)
    assigned |= {node.id for node in changed if isinstance(node, ast.Name)}
    reads = dict.fromkeys(_reads(tree))
    own = (read.steps[0] for read in reads if read.variable == "self" and read.steps)
    calls = (node for node in inside if isinstance(node, ast.Expr))
    passed = {read for call in calls for read in _reads(call)}
    outer = (read for read in reads if read.variable not in assigned)
    is_empty = all(isinstance(node, ast.FunctionDef) and not node.body for node in tree.body)
    return Code(
        digest="" if is_empty else xxhash.xxh3_64_hexdigest(ascii(ast.unparse(tree)).encode()),
        reads=tuple(replace(read, is_passed=read in passed) for read in outer),
        called=frozenset(own),
        written=frozenset(node.attr for node in changed if isinstance(node, ast.Attribute)),
        of_loss=_of_loss(inside),
    )


def _of_loss(nodes: Collection[ast.AST]) -> frozenset[str]:
    """Returns the names of the variables, attributes and functions that the loss is computed from.

    The loss is what a ``backward`` call uses, or what a method such as ``forward`` returns.  Its
    variables are followed back through the assignments among ``nodes``.
    """
    pending: list[ast.AST] = []
    sources: dict[str, list[ast.AST]] = {}
    for node in nodes:
        if isinstance(node, ast.Call) and "backward" in words(last_name(node.func)):
            pending.append(node)
        elif isinstance(node, ast.FunctionDef) and node.name in _RETURN_LOSS:
            pending += (part for part in nodes_in(node) if isinstance(part, ast.Return))
        elif isinstance(node, ast.Assign | ast.AugAssign):
            for part in nodes_in(node):
                if isinstance(part, ast.Name) and _is_stored(part):
                    sources.setdefault(part.id, []).append(node.value)
    names: set[str] = set()
    while pending:
        for name in map(last_name, nodes_in(pending.pop())):
            names.add(name)
            pending += sources.pop(name, ())
    return frozenset(names)


def _is_stored(node: ast.Name | ast.Attribute | ast.Subscript) -> bool:
    return not isinstance(node.ctx, ast.Load)


def _changed_in_place(nodes: Iterable[ast.AST]) -> Iterator[Any]:
    """Yields the expression of each object that ``nodes`` change in place.

    An example is ``losses`` in ``losses[i] = x`` or ``losses.append(x)``.  Calling ``update()`` or
    assigning an attribute does not count.
    """
    for node in nodes:
        if isinstance(node, ast.Subscript | ast.Attribute):
            # update() does not count: a scaler or an average has that method, and has settings.
            method = last_name(node)
            is_item = isinstance(node, ast.Subscript) and _is_stored(node)
            if is_item or (mutates(method) and method != "update"):
                yield node.value


def _reads(root: ast.AST) -> Iterator[Read]:
    pending = [root]
    while pending:
        node = pending.pop()
        read = _read(node)
        if read is None:
            pending += reversed(children_of(node))
            continue
        yield read
        if isinstance(node, ast.Call):
            # The further arguments include a default value.
            pending += reversed(node.args[1:])


def _read(node: ast.AST) -> Read | None:
    """Returns the ``Read`` for a variable with any attributes and string keys after it, or None.

    It recognizes ``a``, ``a.b``, ``a["b"]``, ``a.get("b")``, ``getattr(a, "b")`` and
    ``os.getenv("b")``.
    """
    if isinstance(node, ast.Name):
        return Read(node.id)
    if isinstance(node, ast.Attribute):
        whole = _read(node.value)
        steps = (node.attr,)
        return whole and Read(whole.variable, whole.steps + steps, whole.attributes + steps)
    if isinstance(node, ast.Subscript):
        return _item(node.value, node.slice)
    if not (isinstance(node, ast.Call) and node.args):
        return None
    if last_name(node.func) == "getattr" and len(node.args) > 1:
        return _item(node.args[0], node.args[1])
    if isinstance(node.func, ast.Attribute) and node.func.attr == "get":
        return _item(node.func.value, node.args[0])
    if isinstance(node.func, ast.Attribute) and node.func.attr == "getenv":
        return _item(ast.Attribute(node.func.value, "environ"), node.args[0])
    return None


def _item(holder: ast.AST, key: ast.AST) -> Read | None:
    if not (isinstance(key, ast.Constant) and isinstance(key.value, str)):
        return None
    whole = _read(holder)
    return whole and Read(whole.variable, (*whole.steps, key.value), whole.attributes)


class _Pruner:
    """Copies statements, and leaves out docstrings, ``pass`` and idle statements.

    A compound statement is left out only if nothing remains in its body.

    Args:
        is_idle: says whether a statement is idle.  It may read other files, so it is called only
            for a statement that could be left out.
        still_read: the variables that the code still reads once its logging is removed.  An idle
            assignment such as ``stats = {...}`` is left out if ``stats`` is not among them.  With
            None, all assignments stay.
    """

    def __init__(
        self, is_idle: Callable[[ast.stmt], bool], still_read: Collection[str] | None = None
    ) -> None:
        # The idle statements that were left out, and whether an assignment of a dict has stayed.
        self.dropped: list[ast.stmt] = []
        self.keeps_dicts = False
        self._is_idle = is_idle
        self._still_read = still_read

    def block(self, nodes: Iterable[ast.AST]) -> list[Any]:
        """Returns the statements ``nodes`` without docstrings, ``pass`` and idle statements.

        Nested bodies are filtered too.  The original nodes are not changed, but the result shares
        nodes with them.
        """
        return [kept for kept in map(self._pruned, nodes) if kept is not None]

    def _pruned(self, node: ast.AST) -> ast.AST | None:
        is_text = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if is_text or isinstance(node, ast.Pass):
            return None
        if isinstance(node, ast.Lambda):
            return node
        blocks = {name: self.block(getattr(node, name)) for name in node._fields if name in _BLOCKS}
        kept = type(node)(**vars(node) | blocks) if blocks else node
        if isinstance(node, ast.stmt) and self._may_go(kept) and self._is_idle(node):
            self.dropped.append(node)
            return None
        return kept

    def _may_go(self, node: ast.AST) -> bool:
        if not isinstance(node, ast.Assign):
            return not _holds_statement(node)
        read = self._still_read
        if read is None:
            self.keeps_dicts |= isinstance(node.value, ast.Dict)
            return False
        return all(
            isinstance(target, ast.Name) and target.id not in read for target in node.targets
        )


def _holds_statement(node: ast.AST) -> bool:
    """Whether any body of the node, including its ``else`` and ``except``, has a statement."""
    inside = (child for name in node._fields if name in _BLOCKS for child in getattr(node, name))
    return any(isinstance(child, ast.stmt) or _holds_statement(child) for child in inside)
