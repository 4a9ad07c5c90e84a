"""The collectives of a script's set-up, which a rank has to repeat alone to join running ones.

Every start of all ranks records their results.  A new rank gets those, as long as it makes the same
calls with the same inputs.  The set-up ends where the first step begins.
"""

from __future__ import annotations

import functools
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any, NoReturn

import msgspec
import torch
import torch.distributed as dist
import xxhash
from torch._C._distributed_c10d import Store

from ftrain.comms.environment import RankContext
from ftrain.comms.files.handoff import launch_handoff
from ftrain.runtime.base.agreement import Decision
from ftrain.runtime.base.collective_kernels import work_of
from ftrain.runtime.extensions.fast_restart.in_place.groups import meet, open_store
from ftrain.runtime.extensions.fast_restart.in_place.router import Collective
from ftrain.runtime.state.values.samples import Sample

BYTES_MAX = 64 * 1024 * 1024  # of one rank's results
_ARRIVAL_S = 10.0  # for a record to come from a host that shares no directory
_POLL_S = 0.1
_SMALL_BYTES = 64 * 1024  # a result that is stored even if it equals the input
_SAMPLED_VALUES = 256  # of each weight
_OBJECT_GATHERS = ("all_gather_object", "gather_object")  # of host names, process ids and such
_BARRIERS = ("barrier", "monitored_barrier_")
_OTHER_WEIGHTS = (
    "DDP's constructor replaces its weights with rank 0's: build the model with the same seed on "
    "all ranks"
)
_TOO_LARGE = f"its set-up receives more than {BYTES_MAX >> 20} MiB from other ranks"


class Result(msgspec.Struct):
    """The recorded result of one collective."""

    call: str  # the operator, and its outputs' types and shapes
    inputs: int  # their digest; 0: they may differ
    outputs: list[bytes]  # empty: they are the inputs


class SetUpRecord(msgspec.Struct):
    """What one rank's set-up has got from the others."""

    epoch: int  # in which all ranks ran their set-up
    results: list[Result] = msgspec.field(default_factory=list)
    # Each DDP module's weights after its first broadcast; empty if the rank had them already.
    weights: list[list[bytes]] = msgspec.field(default_factory=list)
    # This rank's numbers in each of ftrain's own decisions, and the result.
    decisions: list[tuple[list[int], list[int]]] = msgspec.field(default_factory=list)
    groups: list[str] = msgspec.field(default_factory=list)
    problem: str = ""  # why no new rank can join
    warms_up: bool = False  # a standby rank may run a step before it has the state


def read_record(context: RankContext, rank: int) -> SetUpRecord | None:
    """The newest record of the launch."""
    handoff = launch_handoff(context.config)
    may_be_early = context.formation.warm_up and context.formation.bucket is not None
    deadline_s = time.monotonic() + (_ARRIVAL_S if may_be_early else 0.0)
    while (data := handoff.read(f"set-up-{rank}")) is None and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)  # the agent writes it
    try:
        return msgspec.msgpack.decode(data, type=SetUpRecord) if data else None
    except msgspec.DecodeError:
        return None


class Recorder:
    """Runs the collectives, and records them."""

    def __init__(self, context: RankContext, rank: int) -> None:
        self.record = SetUpRecord(context.epoch)
        self._context, self._rank, self._bytes = context, rank, 0
        restores = context.formation.restore.version is not None
        self._earlier = read_record(context, rank) if restores else None

    def collective(self, call: Collective) -> Any:
        """Run ``call``, and wait for it."""
        if call.operator.name in _BARRIERS or self.record.problem:
            return call.run()
        if any(one.layout is not torch.strided for one in (*call.inputs, *call.outputs)):
            self.record.problem = "its set-up has a collective of sparse tensors"
            return call.run()
        digest, result = _digest(call.inputs), call.run()
        if (work := work_of(result)) is not None:
            work.wait()
        outputs = call.outputs
        large = sum(one.nbytes for one in outputs) > _SMALL_BYTES
        if large and call.operator.position == 1 and _digest(outputs) == digest:
            self.record.results.append(Result(_describe(call), digest, []))
        else:
            checked = digest if _has_own_inputs(call) else 0
            self.record.results.append(Result(_describe(call), checked, self._keep(outputs)))
        return result

    def decision(self, numbers: list[int], with_peers: Decision) -> list[int]:
        """Make one of ftrain's own decisions."""
        result = with_peers()
        self.record.decisions.append((numbers, result))
        return result

    def weights(self, tensors: Sequence[torch.Tensor], broadcast: Callable[[], None]) -> None:
        """Run DDP's first broadcast."""
        record, earlier = self.record, self._earlier
        if earlier is not None and len(record.weights) < len(earlier.weights):
            broadcast()  # a restart may have left the weights uninitialized
            record.weights.append(earlier.weights[len(record.weights)])
            if earlier.problem == _OTHER_WEIGHTS:
                record.problem = _OTHER_WEIGHTS
            return
        before = Sample(tensors, _SAMPLED_VALUES).of()
        broadcast()
        fits = not record.problem
        same = Sample(tensors, _SAMPLED_VALUES).of() == before
        record.weights.append([] if same else self._keep(tensors))
        if fits and record.problem:
            record.problem = _OTHER_WEIGHTS

    def write(self) -> None:
        """Leave the record for later processes."""
        content = msgspec.msgpack.encode(self.record)
        launch_handoff(self._context.config).write(f"set-up-{self._rank}", content)

    def _keep(self, tensors: Sequence[torch.Tensor]) -> list[bytes]:
        self._bytes += sum(one.nbytes for one in tensors)
        if self._bytes > BYTES_MAX:
            self.record.problem = self.record.problem or _TOO_LARGE
            return []
        return [bytes(_content(one)) for one in tensors]


class Player:
    """Answers the collectives from ``record``, and calls ``refuse`` for one that it lacks."""

    def __init__(
        self, context: RankContext, record: SetUpRecord, refuse: Callable[[str], NoReturn]
    ) -> None:
        self.record = record
        self._context, self._refuse = context, refuse
        self._results, self._weights = iter(record.results), iter(record.weights)
        self._decisions = iter(record.decisions)
        place = next(one for one in context.formation.places if one.node == context.node)
        self._new_here = set(place.ranks).intersection(context.formation.new_ranks)
        self._meetings: Counter[tuple[int, ...]] = Counter()

    def collective(self, call: Collective) -> Any:
        """Complete ``call``."""
        self._wait_for_node(call.group)
        if call.operator.name in _BARRIERS:
            return call.run_alone()
        recorded, name = next(self._results, None), call.operator.operation
        if recorded is None or recorded.call != _describe(call):
            self._refuse(f"its set-up calls {name}, which the first set-up did not call there")
        if recorded.inputs and recorded.inputs != _digest(call.inputs):
            self._refuse(f"its set-up gives {name} other values than the first set-up did")
        result = call.run_alone()
        _fill(call.outputs, recorded.outputs)
        return result

    def decision(self, numbers: list[int], with_peers: Decision) -> list[int]:
        """Repeat one of ftrain's own decisions."""
        offered, result = next(self._decisions, (None, numbers))
        if offered != numbers:
            self._refuse("its set-up has other values than the first set-up had")
        return result

    def weights(self, tensors: Sequence[torch.Tensor], broadcast: Callable[[], None]) -> None:
        """Fill ``tensors`` from the record, in place of DDP's first broadcast."""
        recorded = next(self._weights, None)
        if recorded is None or (recorded and [t.nbytes for t in tensors] != [*map(len, recorded)]):
            self._refuse("its set-up builds other DDP modules than the first set-up did")
        _fill(tensors, recorded)

    def _wait_for_node(self, group: Any) -> None:
        """One of a node's ranks may be writing files that the others read after this call."""
        ranks = tuple(sorted(self._new_here.intersection(dist.get_process_group_ranks(group))))
        if len(ranks) > 1 and not self._context.formation.warm_up:  # whose files are private
            self._meetings[ranks] += 1
            node = f"ftrain/set-up/{self._context.node}/{self._context.start_ns}"
            meet(self._store, f"{node}/{ranks}/{self._meetings[ranks]}", len(ranks))

    @functools.cached_property
    def _store(self) -> Store:
        return open_store(self._context.formation)


def _describe(call: Collective) -> str:
    return repr((call.operator.name, [(one.dtype, *one.shape) for one in call.outputs]))


def _has_own_inputs(call: Collective) -> bool:
    """Whether the others have got values from this rank that a new one has to have too."""
    if call.operator.name == "broadcast_":
        return bool(call.args[2] == call.group.rank())
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name not in _OBJECT_GATHERS:
        frame = frame.f_back
    return frame is None


def _content(tensor: torch.Tensor) -> memoryview:
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data


def _digest(tensors: Sequence[torch.Tensor]) -> int:
    digest = xxhash.xxh3_64()
    for tensor in tensors:
        digest.update(_content(tensor))
    return digest.intdigest() or 1


def _fill(tensors: Sequence[torch.Tensor], contents: Sequence[bytes]) -> None:
    for tensor, content in zip(tensors, contents, strict=False):
        if content:
            saved = torch.frombuffer(bytearray(content), dtype=tensor.dtype)
            tensor.detach().copy_(saved.view(tensor.shape))
