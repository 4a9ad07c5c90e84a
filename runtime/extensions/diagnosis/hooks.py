"""Records and times a rank's collectives and its waits for them, without a change to the script.

The hooks on collectives are installed only for timed steps.  Those on sends and receives stay,
because gloo's flight recorder lacks them, and a script may make its first transfer in any step.
"""

from __future__ import annotations

import contextlib
import functools
import math
import sys
from collections.abc import Callable
from threading import get_ident
from time import monotonic
from typing import Any

import torch
import torch.distributed as dist

from ftrain.checkpoint.device import Stream, in_cuda_graph
from ftrain.comms.monitoring.rank_tables import OPERATIONS
from ftrain.runtime.base.collective_kernels import (
    Kernel,
    Operator,
    add_kernel,
    flat,
    intercepting,
    keys_below,
    library,
    never_compiled,
    work_of,
)
from ftrain.runtime.base.patching.catalog import DIAGNOSIS
from ftrain.runtime.base.patching.patches import Patches, wrap_with
from ftrain.runtime.extensions.diagnosis.counted_groups import CountedGroups
from ftrain.runtime.extensions.diagnosis.gpu_operations import GpuOperation, Span
from ftrain.runtime.extensions.diagnosis.gpu_progress import GpuProgress
from ftrain.runtime.extensions.diagnosis.graph_captures import CAPTURES
from ftrain.runtime.extensions.diagnosis.recorder import CollectiveRecorder, Operation
from ftrain.runtime.extensions.diagnosis.step_timer import StepTimer
from ftrain.runtime.extensions.diagnosis.wrapper import RAISED, Begin, End, wrapped
from ftrain.runtime.step.budget.hook_cost import CostAccount, HookCost, dispatch_probes

_CPU = torch.device("cpu")
_WITH_PEER = ("send", "recv_", "gather_", "gather_into_tensor_", "scatter_")  # or a root
_OWN_MODULES = (
    "ftrain.runtime.extensions.fast_restart.in_place.",
    "ftrain.runtime.base.patching.",
    "ftrain.runtime.extensions.diagnosis.",
)

# A call on a GPU: its span, its record, the tensor that it writes, and whether DDP has made it.
_GpuCall = tuple[Span | None, GpuOperation | None, torch.Tensor, bool]
_Wait = tuple[Span | None, Operation | None]
_FutureWait = tuple[Span | None, GpuOperation | None]


class CollectiveHooks:
    """Feeds ``recorder`` and ``timer`` until it is closed; create it in the training thread.

    With ``only_transfers``, collectives are timed but not recorded.  ``counted`` is told of them.

    Raises AttributeError or RuntimeError if this torch lacks the private interfaces used here.
    """

    def __init__(
        self,
        recorder: CollectiveRecorder,
        timer: StepTimer,
        costs: CostAccount,
        only_transfers: bool = False,
        counted: CountedGroups | None = None,
    ) -> None:
        self._counted = counted
        self._recorder, self._timer, self._costs = recorder, timer, costs
        self._only_transfers = only_transfers
        self._wrapper_costs: dict[str, HookCost] = {}
        self._for_timing = Patches(DIAGNOSIS)
        self._for_waits = Patches(DIAGNOSIS)
        self.follows_waits = False  # those two are installed for timed steps and for transfers
        self._has_transferred = False  # in this step
        self._marks_backward = False
        self.other_thread_s = -math.inf  # when a thread that does not train has made a collective
        self._progress: GpuProgress = timer.progress
        self._thread = get_ident()
        self._closed = False
        self._watched_backward = -1
        self._gpu: torch.device | None = None  # of the newest collective on one
        self._times_stream_waits = False
        self._newest: GpuOperation | None = None  # of the asynchronous ones
        self._broadcast: Span | None = None  # of DDP's buffers, while the host is inside
        self._coalesced: list[GpuOperation] | None = None  # to be launched together, as one Work
        core: Any = torch._C
        self._graph_task: Callable[[], int] = core._current_graph_task_id
        self._queue_callback = torch.autograd.Variable._execution_engine.queue_callback
        self._below = keys_below()
        with contextlib.ExitStack() as undo:
            self._patches = patches = undo.enter_context(Patches(DIAGNOSIS))
            self._kernel_cost, wait_cost = map(costs.add_hook, dispatch_probes(undo))
            wait_tensor = torch.ops._c10d_functional.wait_tensor.default._handle.redispatch_boxed
            self._wait_kernel = wrapped(
                wait_tensor, self._begin_tensor_wait, self._end_any_wait, wait_cost, self._below
            )
            undo.enter_context(intercepting(self._collective_kernel, collectives=False))
            undo.callback(self._for_waits.close)
            undo.callback(self._for_timing.close)
            if timer.timed:
                self.start_timing()
            for name, around in (
                ("_start_coalescing", self._start_coalescing),
                ("_end_coalescing", self._end_coalescing),
            ):
                never_compiled(patches.wrap(dist.ProcessGroup, name, around))
            self._gradients_computed = self._callback(self._begin_bucket_wait)
            self._buckets_reduced = self._callback(lambda args: self._end_wait(*args))
            self._undo = undo.pop_all()

    def close(self) -> None:
        """Remove the hooks."""
        self._closed = True  # a library may have kept a wrapper
        self._undo.close()

    def start_timing(self) -> None:
        """Between two steps: install the hooks on collectives."""
        self._for_timing.enter_context(intercepting(self._collective_kernel, transfers=False))
        functional = library("_c10d_functional", self._for_timing)
        add_kernel(functional, "wait_tensor", self._wait_kernel, self._for_timing)
        # DDP broadcasts its buffers through this before forward, and waits for them in C++.
        begin, end = self._begin_broadcast, self._end_broadcast
        self._wrap(self._for_timing, dist, "_broadcast_coalesced", begin, end)
        self._follow_waits()

    def stop_timing(self) -> None:
        """Between two steps: remove the hooks on collectives."""
        self._for_timing.close()
        self._times_stream_waits = False
        if self._progress.stream is not None and not self._marks_backward:
            self._marks_backward = True
            autograd: Any = torch.autograd
            self._wrap(self._patches, autograd, "_engine_run_backward", self._mark, _do_nothing)

    def before_untimed_step(self) -> None:
        """Remove the hooks on waits, unless the step before has made transfers."""
        if not self._has_transferred:
            self._for_waits.close()
            self.follows_waits = False
        self._has_transferred = False

    def _follow_waits(self) -> None:
        if not self.follows_waits:
            self.follows_waits, patches = True, self._for_waits
            self._wrap(patches, dist.Work, "wait", self._begin_work_wait, self._end_any_wait)
            self._wrap(patches, dist.Work, "get_future", self._begin_future, self._end_future)

    def _mark(self, args: tuple[Any, ...]) -> None:
        """This mark and that at the step's end show which GPU has not reached a collective."""
        if not self._timer.timed and get_ident() == self._thread:
            self._progress.mark()

    def _wrap(self, patches: Patches, owner: Any, name: str, begin: Begin, end: End) -> None:
        if (cost := self._wrapper_costs.get(name)) is None:
            cost = self._wrapper_costs[name] = self._costs.add_hook()
        wrap_with(patches, owner, name, lambda original: wrapped(original, begin, end, cost))

    def _callback(self, action: Begin) -> Callable[..., None]:
        """``action`` as a callback for autograd, guarded and counted like the hooks."""
        return wrapped(_do_nothing, action, _do_nothing, self._costs.add_hook())

    def _in_training_thread(self) -> bool:
        return (get_ident() == self._thread or self._graph_task() >= 0) and not self._closed

    def _collective_kernel(self, operator: Operator, below: Kernel) -> Kernel:
        if not operator.operation:
            return below
        position = operator.position + 1  # the dispatch keys come first
        operation = OPERATIONS.index(operator.operation)
        unbox_group = dist.ProcessGroup.unbox
        recorder, timer, graph_task = self._recorder, self._timer, self._graph_task
        has_peer, is_all_reduce = operator.name in _WITH_PEER, operator.name == "allreduce_"
        is_transfer = operator.is_transfer
        is_all_to_all = operator.operation == "all_to_all"
        counted = self._counted
        is_recorded = is_transfer or not self._only_transfers

        # The step leaves the caches cold, so each call in here costs microseconds.
        def begin(args: tuple[Any, ...]) -> Operation | _GpuCall | bool | None:
            if not (tensors := flat(args[1]) or flat(args[position - 1])):
                return None
            group, first = unbox_group(args[position]), tensors[0]
            peer = args[position + 1] if has_peer else -1
            if counted is not None:
                self._tell_counted(counted, operator, group, tensors)
            if is_all_to_all and self._in_training_thread():
                self._add_load(args, position)
            if is_transfer and self._in_training_thread():
                self._has_transferred = True
                self._follow_waits()
            if not is_recorded:
                return self._begin_timing(group, first, is_all_reduce)
            nbytes = _nbytes(tensors)
            if first.is_cpu:
                device = _CPU
            elif first.is_cuda:
                by_ddp = is_all_reduce and graph_task() >= 0 and _called_by_autograd()
                return self._begin_on_gpu(group, first, operation, nbytes, peer, by_ddp)
            else:
                device = first.device
            tracked = get_ident() == self._thread or graph_task() >= 0
            recorded = recorder.enqueue(group, device, operation, nbytes, peer, tracked)
            if tracked and recorded is not None:
                timer.begin_wait()
            return recorded

        def end(call: Operation | _GpuCall | bool, result: Any) -> None:
            if isinstance(call, bool):
                timer.end_wait()
                self._watch_backward()
                return
            if isinstance(call, tuple):
                self._end_on_gpu(call, result)
                return
            if call.tracked:
                timer.end_wait()
            if result is RAISED:  # a refused operation must not stay pending
                recorder.finished(call)
            else:
                recorder.submitted(call, work_of(result), self._watch_backward())

        return wrapped(below, begin, end, self._kernel_cost, self._below)

    def _add_load(self, args: tuple[Any, ...], position: int) -> None:
        """An all-to-all of one tensor without split sizes gives every rank the same."""
        outputs = args[1]
        if isinstance(outputs, list) or args[position + 1]:
            self._timer.load.add(flat(outputs), flat(args[position - 1]))

    def _tell_counted(
        self, counted: CountedGroups, operator: Operator, group: Any, tensors: list[torch.Tensor]
    ) -> None:
        if operator.is_transfer:
            counted.note_transfer(group.group_name, tensors[0].device.type)
        elif not self._in_training_thread():
            counted.note_other_thread(group.group_name, tensors[0].device.type)
        elif tensors[0].is_cuda and self._coalesced is None and not in_cuda_graph():
            counted.begin_call(group.group_name, operator.operation, _nbytes(tensors))

    def _begin_timing(
        self, group: Any, tensor: torch.Tensor, is_all_reduce: bool
    ) -> _GpuCall | bool | None:
        """For a collective that is not recorded; True: one on the CPU, for which the step waits."""
        if tensor.is_cuda and in_cuda_graph():
            CAPTURES.has_collectives = True
            return None
        if not self._in_training_thread():
            self.other_thread_s = monotonic()
            return None
        if tensor.is_meta or group.size() == 1:
            return None
        self._recorder.check_backend(group, tensor.device)
        if not tensor.is_cuda:
            self._timer.begin_wait()
            return True
        self._gpu = tensor.device
        by_ddp = is_all_reduce and self._graph_task() >= 0 and _called_by_autograd()
        return self._begin_wait(), None, tensor, by_ddp

    def _begin_on_gpu(
        self, group: Any, tensor: torch.Tensor, operation: int, nbytes: int, peer: int, by_ddp: bool
    ) -> _GpuCall | None:
        if in_cuda_graph():
            CAPTURES.has_collectives = True
            return None
        gpu = tensor.device
        if not self._in_training_thread():
            self._recorder.enqueue_on_gpu(group, gpu, operation, nbytes, peer, None)
            return None
        if group.size() == 1:
            return None
        self._gpu = gpu
        span = self._begin_wait()
        recorded = self._recorder.enqueue_on_gpu(group, gpu, operation, nbytes, peer, span)
        if recorded is not None:
            recorded.wait = span  # unless it turns out to be asynchronous
        elif span is not None:
            span.begin.opaque = True
        return span, recorded, tensor, by_ddp

    def _end_on_gpu(self, call: _GpuCall, result: Any) -> None:
        span, recorded, tensor, by_ddp = call
        try:
            if self._counted is not None:
                self._counted.end_call()
            if result is RAISED:
                return
            work, in_backward = work_of(result), self._watch_backward()
            if by_ddp and work is not None:
                # DDP is about to ask for it, and nccl2's wait for it is to be a part of the call.
                with contextlib.suppress(RuntimeError):  # a backend without futures
                    work.get_future()
            if recorded is not None and self._coalesced is not None:
                self._coalesced.append(recorded)
            if recorded is not None and self._broadcast is not None:
                recorded.wait = self._broadcast
            elif recorded is not None and (work is not None or self._coalesced):
                recorded.wait = None
                recorded.storage, recorded.in_backward = _storage_of(tensor), in_backward
                self._recorder.expect_wait(recorded)
                self._newest = recorded
            self._recorder.launched(work, [recorded] if recorded is not None else [])
        finally:
            self._end_wait(span)

    def _begin_wait(self, operations: list[GpuOperation] | None = None) -> Span | None:
        """The host or its current stream begins to wait; an empty list: for nothing recorded."""
        if self._gpu is None or (mark := self._progress.mark(self._gpu)) is None:
            self._timer.begin_wait()
            return None
        mark.opaque, span = operations == [] and not self._only_transfers, Span(mark)
        for operation in operations or ():
            operation.wait = span
        if mark.stream is self._progress.stream:
            self._timer.begin_wait(mark)
        elif self._timer.timed and not self._times_stream_waits:
            self._times_stream_waits, patches = True, self._for_timing
            self._wrap(patches, Stream, "wait_event", self._begin_stream_wait, self._end_any_wait)
        return span

    def _end_wait(self, span: Span | None) -> None:
        if span is None:
            self._timer.end_wait()
            return
        span.end = self._progress.mark(self._gpu) or span.begin
        if span.begin.stream is self._progress.stream:
            self._timer.end_wait(span.end)

    def _end_any_wait(self, wait: _Wait, result: Any) -> None:
        span, recorded = wait
        self._end_wait(span)
        if recorded is not None:
            self._recorder.finished(recorded)

    def _begin_work_wait(self, args: tuple[Any, ...]) -> _Wait | None:
        if not self._in_training_thread():
            return None
        recorded = self._recorder.awaiting(work := args[0])
        if self._gpu is None:
            self._timer.begin_wait()
            return None, recorded
        operations = self._recorder.operations_of(work)
        if not operations and not self._timer.timed:
            return None if recorded is None else (None, recorded)
        return self._begin_wait(self._recorder.take_unwaited(operations.__contains__)), recorded

    def _begin_tensor_wait(self, args: tuple[Any, ...]) -> _Wait | None:
        """Functional collectives, as of DTensor and compiled graphs, are waited for in C++."""
        if not self._in_training_thread():
            return None
        self._recorder.awaiting(None)
        if self._gpu is None:
            self._timer.begin_wait()
            return None, None
        storage = _storage_of(tensor) if (tensor := args[1]).is_cuda else -1
        return self._begin_wait(self._recorder.take_unwaited(lambda o: o.storage == storage)), None

    def _begin_broadcast(self, args: tuple[Any, ...]) -> _Wait | None:
        if not self._in_training_thread():
            return None
        self._broadcast = self._begin_wait()
        return self._broadcast, None

    def _end_broadcast(self, wait: _Wait, result: Any) -> None:
        self._broadcast = None
        self._end_any_wait(wait, result)

    def _begin_stream_wait(self, args: tuple[Any, ...]) -> _Wait | None:
        """Collectives in another stream, as FSDP's are, hold up a step only where it waits."""
        if args[0] != self._progress.stream or not self._in_training_thread():
            return None
        self._timer.begin_wait()
        return None, None

    def _begin_future(self, args: tuple[Any, ...]) -> _FutureWait | None:
        """With nccl2, asking for the future already makes the current stream wait."""
        if self._gpu is None or not self._in_training_thread():
            return None
        if (newest := self._newest) in self._recorder.operations_of(args[0]):
            return self._begin_wait(), newest
        return (self._begin_wait(), None) if self._only_transfers and self._timer.timed else None

    def _end_future(self, wait: _FutureWait, result: Any) -> None:
        span, operation = wait
        self._end_wait(span)
        if span is not None and operation is not None and operation.call is not None:
            operation.call.end = span.end

    def _start_coalescing(self, start: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._in_training_thread():
            self._coalesced = []
        return start(*args, **kwargs)

    def _end_coalescing(self, end: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self._in_training_thread():
            return end(*args, **kwargs)
        operations, self._coalesced = self._coalesced or [], None
        work = end(*args, **kwargs)
        self._recorder.launched(work, operations)
        return work

    def _watch_backward(self) -> bool:
        """Whether a backward pass is running, whose final callbacks are then timed.

        DDP waits for its buckets in such a callback, which it queues after its last all-reduce.
        """
        task = self._graph_task()
        if task >= 0 and task != self._watched_backward:
            self._watched_backward = task
            with contextlib.suppress(RuntimeError):  # compiled autograd takes no callbacks
                self._queue_callback(self._gradients_computed)
        return task >= 0

    def _begin_bucket_wait(self, args: tuple[Any, ...]) -> None:
        span = self._begin_wait(self._recorder.take_unwaited(lambda one: one.in_backward) or None)
        self._queue_callback(functools.partial(self._buckets_reduced, span))  # after all others


def _do_nothing(*args: Any) -> None:
    pass


def _called_by_autograd() -> bool:
    """Whether the kernel that asks was called by C++ code in a backward pass, as DDP's is."""
    caller = sys._getframe(1).f_back
    while caller is not None and caller.f_globals["__name__"].startswith(_OWN_MODULES):
        caller = caller.f_back
    return caller is None or caller.f_code.co_name == "_engine_run_backward"


def _nbytes(tensors: list[torch.Tensor]) -> int:
    nbytes = 0
    try:
        for tensor in tensors:
            nbytes += tensor.nbytes
    except RuntimeError:  # a sparse tensor
        nbytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
    return nbytes


def _storage_of(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if tensor.layout is torch.strided else 0
