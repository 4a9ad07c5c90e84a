"""Saves which sizes ``torch.compile`` has made dynamic, so that a restart gets the same graphs.

Dynamo compiles a function for the first sizes that it sees, and again with symbolic ones when they
change.  A new process would start with static sizes, whose kernels may round differently.

torch's own profile (PGO) does not solve that.  It has one entry per function, so after an
evaluation with another batch size it would make a static training graph dynamic.  Here each kind
of call has its own entry, and the table is in the snapshot, so it belongs to the restored step.
"""

from __future__ import annotations

import copy
import hashlib
import json
import os
import sys
import types
import zlib
from contextlib import suppress
from typing import Any

import torch

from ftrain.runtime.base.patching.catalog import DYNAMIC_SHAPES, missing
from ftrain.runtime.base.patching.patches import Patches

_Table = dict[str, dict[str, dict[str, Any]]]  # by function, kind of call and input: its sizes
_DEPTH_MAX = 3
HANDOFF_NAME = "dynamic-sizes"  # the last rank's table, for spares that warm up


class DynamicShapes:
    """What Dynamo has assumed of its inputs, in this process and before the restored snapshot."""

    def __init__(self) -> None:
        self._pgo: Any = None
        self._graph: tuple[int, str] = -1, ""  # that is being traced, and its kind of call
        self._inherited = False  # the next Session runs the graphs of a warm-up
        self._begin({})

    def _begin(self, restored: _Table) -> None:
        self._restored = restored
        self._own: _Table = {}
        self._dynamic: set[tuple[str, str]] = set()  # the own calls with a symbolic size
        self._first_compile: dict[tuple[str, str], object] = {}
        self._encoded: bytes | None = None

    def follow(self) -> None:
        """Record for a new Session.  Creating its optimizer has imported Dynamo."""
        if not self._inherited:
            self._begin({})
        self._inherited = False
        pgo: Any = sys.modules.get("torch._dynamo.pgo")
        if self._pgo is None and pgo is not None and not missing(DYNAMIC_SHAPES):
            self._pgo = pgo
            Patches(DYNAMIC_SHAPES).wrap(pgo, "update_automatic_dynamic", self._update)

    def keep_for_next_session(self) -> None:
        """Dynamo keeps its graphs, so the next restore has to know their sizes."""
        self._inherited = True

    def reset(self) -> None:
        """Have Dynamo trace everything again."""
        torch.compiler.reset()
        self._begin(self._restored)

    def state(self) -> bytes:
        """The table; empty if nothing was compiled."""
        if self._encoded is None:
            table = {
                function: self._restored.get(function, {}) | self._own.get(function, {})
                for function in self._restored | self._own
            }
            self._encoded = zlib.compress(json.dumps(table).encode()) if table else b""
        return self._encoded

    def load(self, state: bytes) -> None:
        """Continue from a snapshot.  Graphs that don't belong to its step are compiled again."""
        stale = self.contradicts(state)
        self._restored, self._encoded = _decode(state), None
        if stale:
            self.reset()

    def contradicts(self, state: bytes) -> bool:
        """Whether this process has graphs that one with that table would not have."""
        table = _decode(state)
        for function, calls in self._own.items():
            for call, own in calls.items():
                other = table.get(function, {}).get(call)
                if other is None and (function, call) in self._dynamic:
                    return True
                if other is not None and any(
                    other.get(name, one) != one for name, one in own.items()
                ):
                    return True
        return False

    def _update(self, update: Any, tx: Any, name: str, seen: Any, **options: Any) -> Any:
        """Called for each input that Dynamo meets; returns which of its sizes are symbolic."""
        if "._parameters[" in name or not torch._dynamo.config.automatic_dynamic_shapes:
            return update(tx, name, seen, **options)  # static, and most of the inputs
        function, call = _function_name(tx), self._kind_of_call(tx.output)
        calls = self._restored.get(function, {})
        earlier = {one: self._entry(names[name]) for one, names in calls.items() if name in names}
        for entry in earlier.values():
            update(tx, name, entry, **options)
        result = update(tx, name, seen, **options)
        compile_id = tx.output.dynamo_compile_id
        is_first = self._first_compile.setdefault((function, call), compile_id) == compile_id
        if is_first and call in earlier:
            merged = copy.copy(earlier[call])
            merged |= seen
            if merged == earlier[call]:  # the graph from before the restart would serve this call
                result = earlier[call]
        fields = [self._plain(one) for one in (result.scalar, result.size, result.stride)]
        self._own.setdefault(function, {}).setdefault(call, {})[name] = fields
        if result != seen:
            self._dynamic.add((function, call))
        self._encoded = None
        return result

    def _kind_of_call(self, graph: Any) -> str:
        """A hash that stands in for Dynamo's non-size guards, which can't be saved."""
        if self._graph[0] != graph.compile_id:
            arguments = [
                (name, value if type(value) is str else _kind(value, _DEPTH_MAX))
                for name, value in graph.root_tx.f_locals.items()
            ]
            autocast = [torch.is_autocast_enabled(device) for device in ("cpu", "cuda")]
            kind = repr((torch.is_grad_enabled(), autocast, arguments))
            self._graph = graph.compile_id, hashlib.sha256(kind.encode()).hexdigest()[:16]
        return self._graph[1]

    def _plain(self, value: Any) -> Any:
        if isinstance(value, tuple):
            return [self._plain(one) for one in value]
        if isinstance(value, self._pgo.InferStride):
            return {"dim": value.dim}
        if type(value) in (int, float):
            return value
        return None if value is self._pgo.auto_unset else "dynamic"

    def _entry(self, fields: list[Any]) -> Any:
        def value(plain: Any) -> Any:
            if isinstance(plain, list):
                return tuple(map(value, plain))
            if isinstance(plain, dict):
                return self._pgo.InferStride(plain["dim"])
            return {None: self._pgo.auto_unset, "dynamic": self._pgo.auto_dynamic}.get(plain, plain)

        return self._pgo.FrameStateSizeEntry(*map(value, fields))


def _decode(state: bytes) -> _Table:
    table: _Table = json.loads(zlib.decompress(state)) if state else {}
    return table


def _function_name(tx: Any) -> str:
    """Identify the traced function as torch does, but without hashes that vary by host."""
    codes = [tx.f_code]
    for cell in tx.closure or ():
        with suppress(ValueError):  # an empty cell
            if isinstance(inner := cell.cell_contents, types.FunctionType | types.MethodType):
                codes.append(getattr(inner, "__code__", tx.f_code))
    return " ".join(
        f"{os.path.basename(code.co_filename)}:{code.co_firstlineno}:{code.co_name}"
        for code in codes
    )


def _kind(value: Any, depth: int) -> object:
    """What stays the same from step to step in an argument for which one graph is used."""
    kind = type(value)
    if value is None or kind is bool:
        return value
    if kind is types.MethodType:
        return _kind(value.__self__, depth)
    if kind is dict and depth:
        return [_kind(one, depth - 1) for one in value.values()]
    if kind in (list, tuple) and depth:
        return sorted({repr(_kind(one, depth - 1)) for one in value})  # whatever the length
    with suppress(Exception):  # of a subclass or a lazy parameter
        if issubclass(kind, torch.Tensor):
            return value.dtype, value.ndim, value.requires_grad
        if issubclass(kind, torch.nn.Module):
            shapes = [(tuple(one.shape), one.requires_grad) for one in value.parameters()]
            return kind.__name__, value.training, shapes
    return kind.__name__


SHAPES = DynamicShapes()
