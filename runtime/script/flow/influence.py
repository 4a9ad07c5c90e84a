"""Which variables and attributes can influence training, as opposed to only prints and logs.

Values flow through assignments, calls and conditions, in any order.  A flow counts once it reaches
an effect: a call that is made for its effect and is not logging, a write into an object that the
code has not created, or a result that a library receives.

A method's writes to ``self`` don't make the variable that holds the object relevant.  So a meter
that is only printed is told from another of its class that training reads.
"""

from __future__ import annotations

import ast
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from ftrain.runtime.script.flow.program import (
    Name,
    Program,
    Scope,
    container,
    is_self,
    mutates,
    named_attribute,
    paired,
    words,
)
from ftrain.runtime.script.syntax import chain, last_name

_EFFECT: Name = ("", "effect")
_LOGGERS_EFFECT: Name = ("", "effect in a logging function")
_CLOCK: Name = ("", "clock")
_PROCESS: Name = ("", "process")
_OF_PROCESS = {"getpid", "getppid", "gethostname", "attempt", "uuid4", "mkdtemp"}
_CLOCK_DISTANCE_S = 30 * 24 * 3600
_CLOCKS = {"time", "perf_counter", "monotonic", "process_time", "now", "utcnow", "default_timer"}
_TIMES = {"time", "times", "timer", "clock", "elapsed", "duration", "seconds", "secs", "sec", "ms"}
_TIMES |= {"ns", "dt", "latency", "speed", "throughput", "deadline", "timestamp"}
_LOGGING = {"print", "pprint", "log", "logs", "logger", "logging", "warn", "warning", "echo"}
_LOGGING |= {"write", "writer", "writerow", "stdout", "stderr", "console", "report", "plt", "plot"}
_LOGGING |= {
    "tqdm",
    "trange",
    "pbar",
    "bar",
    "progress",
    "wandb",
    "mlflow",
    "tensorboard",
    "scalar",
}
_LOGGING |= {"json", "csv", "track", "tracker", "neptune", "comet", "swanlab"}
_NO_EFFECT = {"barrier", "synchronize", "empty_cache", "collect", "flush", "sleep", "mkdir"}
_NO_EFFECT |= {"makedirs", "wait_for_everyone", "reset_peak_memory_stats", "set_postfix"}
_NO_EFFECT |= {"set_sync_debug_mode"}
_COLLECTIVES = {"all_reduce", "reduce", "broadcast", "all_gather", "all_gather_object"}
_TRAINING = {"train", "training", "step", "backward", "forward", "fit", "optimize"}
_CREATORS = {
    "list",
    "dict",
    "set",
    "deque",
    "defaultdict",
    "OrderedDict",
    "Counter",
    "float",
    "int",
}
_CREATORS |= {"SimpleNamespace", "Namespace", "parse_args", "field", "tensor", "array", "clone"}
_CREATORS |= {"zeros", "ones", "empty", "full", "zeros_like", "ones_like", "empty_like"}


class Influence:
    """The flows of a whole program; ``instances``: names that hold objects of its classes."""

    def __init__(self, program: Program, instances: Collection[str] = ()) -> None:
        self._program, self._instances = program, instances
        self._to_loggers: dict[Name, set[Name]] = defaultdict(set)  # sources of their parameters
        self._aliases: dict[Name, set[Name]] = defaultdict(set)  # variables assigned to a name
        self._sharing = {scope.family for scope in program.scopes if _passes_self(scope)}
        self._sources: dict[Name, set[Name]] = defaultdict(set)
        self._assigned: dict[Name, set[Name]] = defaultdict(set)  # what is computed from a name
        self.called: set[Scope] = set()
        self._loops: list[Name] = []
        for self._scope in program.scopes:
            self._block(self._scope.body, {(self._scope.key, "<runs>")})
        for scope in program.scopes:
            if scope.name == "forward" or not (scope in self.called or is_logging(scope.name)):
                self._sources[_EFFECT].add((scope.key, "<result>"))
        # What a logging function does with its arguments counts only if other code reads that.
        self.relevant = _reachable([_EFFECT], self._sources, self._to_loggers)
        self.relevant |= _reachable([_LOGGERS_EFFECT], self._sources)
        self.timers = _reachable([_CLOCK], self._assigned)
        self.of_process = _reachable([_PROCESS], self._assigned)  # such as the attempt's number

    def is_used(self, name: Name) -> bool:
        """Whether the object in it is relevant, under this name or the one that it came from."""
        return not self.relevant.isdisjoint({name, *self._aliases.get(name, ())})

    def may_be_timed(self, name: Name) -> bool:
        """Whether it depends on the clock, or on what other code calls a time."""
        sources = _reachable([name], self._sources, self._to_loggers)
        unbound = (one for one in sources if one not in self._program.bindings)
        return _CLOCK in sources or any(names_time(one[1]) for one in unbound)

    # ---- statements; ``control`` is what decides whether they run

    def _block(self, body: Iterable[ast.stmt], control: set[Name]) -> None:
        for node in body:
            if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign):
                for targets in node.targets if isinstance(node, ast.Assign) else [node.target]:
                    for target, value in paired(targets, node.value):
                        self._assign(target, read := self._reads(value, control), control)
                        for name in self._program.names(target, self._scope):
                            self._aliases[name] |= read if isinstance(value, ast.Name) else set()
            elif isinstance(node, ast.Expr):
                self._discarded(node.value, control)
            elif isinstance(node, ast.If):
                self._block([*node.body, *node.orelse], control | self._reads(node.test, control))
            elif isinstance(node, ast.For | ast.While):
                self._loop(node, control)
            elif isinstance(node, ast.Break | ast.Continue):
                for loop in self._loops[-1:]:
                    self._sources[loop] |= control
            elif isinstance(node, ast.Return):
                self._sources[self._scope.key, "<runs>"] |= control
                if node.value is not None and last_name(node.value) != "control":  # a callback's
                    self._sources[self._scope.key, "<result>"] |= self._reads(node.value, control)
                    self._sources[self._scope.key, "<result>"] |= control
            elif isinstance(node, ast.Raise):
                self._sources[self._scope.key, "<runs>"] |= control
            elif not isinstance(node, ast.FunctionDef | ast.ClassDef | ast.Assert):
                self._compound(node, control)

    def _loop(self, node: ast.For | ast.While, control: set[Name]) -> None:
        self._loops.append(runs := (self._scope.key, f"<loop {node.lineno}>"))
        read = self._reads(node.iter if isinstance(node, ast.For) else node.test, control)
        self._sources[runs] |= read | control
        if isinstance(node, ast.For):
            for target, _ in paired(node.target, None):
                self._assign(target, read, control)
        self._block(node.body, {runs})
        self._loops.pop()
        self._block(node.orelse, {runs})

    def _compound(self, node: ast.AST, control: set[Name]) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.stmt):
                self._block([child], control)
            elif isinstance(child, ast.expr):
                control = control | self._reads(child, control)
            elif isinstance(child, ast.withitem):
                self._reads(child.context_expr, control)
            else:
                self._compound(child, control)

    def _assign(self, target: ast.expr, read: set[Name], control: set[Name]) -> None:
        if isinstance(target, ast.Subscript):
            self._write_into(target, read | control | self._reads(target.slice, control))
            return
        for name in self._program.names(target, self._scope):
            self._flow(target, name, read | control)
            for source in read:
                self._assigned[source].add(name)
        if isinstance(target, ast.Attribute) and not is_self(target.value):
            is_known = len(self._program.names(target, self._scope)) > 1
            if not (is_known or self._is_own(container(target.value))):
                self._effect(read | control)

    def _write_into(self, target: ast.AST, read: set[Name], *, is_own: bool = False) -> None:
        changed = container(target)
        for name in self._program.names(changed, self._scope):
            self._flow(changed, name, read)
        if not (is_own or self._is_own(changed) or last_name(changed) == "logs"):  # Trainer's
            self._effect(read)

    def _flow(self, target: ast.AST, name: Name, read: set[Name]) -> None:
        of_self = isinstance(target, ast.Attribute) and is_self(target.value)
        stays = of_self or name[0] == self._scope.key
        self._sources[name] |= read if stays else read | {self._receivers}

    def _effect(self, read: set[Name]) -> None:
        effect = _LOGGERS_EFFECT if is_logging(self._scope.name) else _EFFECT
        self._sources[effect] |= read | {self._receivers}

    @property
    def _receivers(self) -> Name:
        """The objects whose methods lead to the current function."""
        return self._scope.key, "<self>"

    def _discarded(self, node: ast.expr, control: set[Name]) -> None:
        """An expression that is there for its effect."""
        if not isinstance(node, ast.Call):
            self._reads(node, control)
            return
        name, read = last_name(node.func), self._reads(node, control) | control
        callees = self._program.callees(node.func, self._scope)
        in_thread = name == "submit" and node.args  # an executor calls its first argument
        harmless = name in _NO_EFFECT or self._logs(node.args[0] if in_thread else node.func)
        if mutates(name) and isinstance(node.func, ast.Attribute):
            is_method = bool(callees) and last_name(container(node.func.value)) in self._instances
            self._write_into(node.func.value, read, is_own=harmless or is_method)
        elif name in _COLLECTIVES and node.args and not harmless:
            self._write_into(node.args[0], read)
        elif not (harmless or callees or is_logging(self._scope.name)):
            self._effect(read)

    # ---- expressions

    def _reads(self, node: ast.AST | None, control: set[Name]) -> set[Name]:
        """What the value of ``node`` is computed from."""
        if node is None or isinstance(node, ast.Constant):
            counts_restarts = getattr(node, "value", None) == "TORCHELASTIC_RESTART_COUNT"
            return {_PROCESS} if counts_restarts else set()
        read = set(self._program.names(node, self._scope))
        if isinstance(node, ast.Name):
            return set() if is_self(node) else read
        if isinstance(node, ast.Call):
            return self._call(node, control)
        if isinstance(node, ast.Lambda) and mutates(last_name(getattr(node.body, "func", None))):
            self._discarded(node.body, control)  # a hook that records something
            return set()
        for child in ast.iter_child_nodes(node):
            read |= self._reads(child, control)
        if isinstance(node, ast.Attribute):
            getters = self._program.callees(node, self._scope, getters=True)
            self.called.update(getters)
            read.update((one.key, "<result>") for one in getters)
        elif isinstance(node, ast.NamedExpr):
            self._assign(node.target, read, control)
        elif isinstance(node, ast.Yield | ast.YieldFrom):
            self._sources[self._scope.key, "<result>"] |= read | control
        return read

    def _call(self, node: ast.Call, control: set[Name]) -> set[Name]:
        name, receiver = last_name(node.func), self._reads(node.func, control)
        given: dict[int | str | None, set[Name]] = {
            **{number: self._reads(one, control) for number, one in enumerate(node.args)},
            **{one.arg: self._reads(one.value, control) for one in node.keywords},
        }
        read = receiver.union(*given.values(), self._reads(named_attribute(node), control))
        callees = self._program.callees(node.func, self._scope)
        inherited = any(last_name(part) == "super" for part in chain(node.func))
        for callee in callees:
            if not inherited:
                self.called.add(callee)
            read.add((callee.key, "<result>"))
            self._pass(given, callee, self._to_loggers if is_logging(name) else self._sources)
            if not is_logging(name):
                shares = callee.family in self._sharing or not callee.is_method
                self._sources[callee.key, "<runs>"] |= control | receiver if shares else control
                self._sources[callee.key, "<self>"] |= receiver | {self._receivers}
        trains = name == "step" or (not callees and words(name) & _TRAINING)
        if name == "backward" or (trains and not self._logs(node.func)):
            self._effect(read | control)
        read.update([_PROCESS] * (name in _OF_PROCESS))
        return read | {_CLOCK} if name.removesuffix("_ns") in _CLOCKS else read

    def _pass(
        self, given: dict[int | str | None, set[Name]], callee: Scope, edges: dict[Name, set[Name]]
    ) -> None:
        parameters = [one for one in callee.parameters if one not in ("self", "cls")]
        for place, read in given.items():
            if isinstance(place, int):
                receiving = parameters[place : place + 1] or parameters
            else:
                receiving = [place] if place in parameters else parameters
            for parameter in receiving:
                edges[callee.key, parameter] |= read

    def _logs(self, function: ast.expr) -> bool:
        """Whether it is a logging function, or a method of a logger, a file or a progress bar."""
        for part in chain(function):
            values = self._program.values(part, self._scope)
            made_by = [last_name(v.func) for v in values if isinstance(v, ast.Call)]
            if "open" in made_by or any(map(is_logging, (last_name(part), *made_by))):
                return True
        return False

    def _is_own(self, node: ast.AST) -> bool:
        """Whether the code creates this value, so that no library sees a write into it."""
        values = self._program.values(node, self._scope)
        test = any if isinstance(node, ast.Attribute) else all
        return bool(values) and test(map(self._creates, values))

    def _creates(self, value: ast.expr | None) -> bool:
        if not isinstance(value, ast.Call):
            return not isinstance(value, ast.Name | ast.Attribute | ast.Subscript | None)
        called = map(last_name, chain(value))
        return any(name in _CREATORS or self._program.family(name) for name in called)


def is_logging(name: str) -> bool:
    """Whether ``name`` suggests a print, a log or a tracker."""
    return not _LOGGING.isdisjoint(words(name))


def names_time(name: str) -> bool:
    """Whether ``name`` suggests a time or a speed."""
    return not _TIMES.isdisjoint(words(name))


def is_near_now(seconds: float) -> bool:
    """Whether a number may be the result of ``time.time()``."""
    return abs(seconds - time.time()) < _CLOCK_DISTANCE_S


def _passes_self(scope: Scope) -> bool:
    """Whether it uses ``self`` other than for an attribute."""
    holders = [node.value for node in scope.nodes if isinstance(node, ast.Attribute)]
    return sum(map(is_self, scope.nodes)) > sum(map(is_self, holders))


def _reachable(starts: list[Name], *graphs: Mapping[Name, set[Name]]) -> set[Name]:
    found, pending = set(starts), list(starts)
    for name in pending:
        for edges in graphs:
            pending += (new := edges.get(name, set()) - found)
            found |= new
    return found
