"""Records a rank's collectives and its waits for them, without a change to the script."""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from ftrain.checkpoint.device import Stream, in_cuda_graph
from ftrain.comms.rank_tables import OPERATIONS
from ftrain.runtime.collective_kernels import (
    KEY,
    Kernel,
    Operator,
    flat,
    intercepting,
    keys_below,
    library,
    never_compiled,
    work_of,
)
from ftrain.runtime.diagnosis.gpu_operations import GpuOperation, Span
from ftrain.runtime.diagnosis.gpu_progress import GpuProgress
from ftrain.runtime.diagnosis.recorder import CollectiveRecorder
from ftrain.runtime.diagnosis.step_timer import StepTimer
from ftrain.runtime.features.catalog import DIAGNOSIS
from ftrain.runtime.features.patches import Patches
from ftrain.runtime.features.switches import guarded, shielded

_WITH_PEER = ("send", "recv_")
_LAYERS_ABOVE = "ftrain.runtime.in_place.", "ftrain.runtime.features.", __name__


class CollectiveHooks:
    """Feeds ``recorder`` and ``timer`` until it is closed; create it in the training thread.

    Raises AttributeError or RuntimeError if this torch lacks the private interfaces used here.
    """

    def __init__(self, recorder: CollectiveRecorder, timer: StepTimer) -> None:
        self._recorder, self._timer = recorder, timer
        self._progress: GpuProgress = timer.progress
        self._thread = threading.get_ident()
        self._watched_backward = -1
        self._gpu: torch.device | None = None  # of the newest collective on one
        self._times_stream_waits = False
        self._newest: GpuOperation | None = None  # of the asynchronous ones
        self._coalesced: list[GpuOperation] | None = None  # to be launched together, as one Work
        core: Any = torch._C
        self._graph_task: Callable[[], int] = core._current_graph_task_id
        self._queue_callback = torch.autograd.Variable._execution_engine.queue_callback
        self._below = keys_below()
        with contextlib.ExitStack() as undo:
            self._patches = patches = undo.enter_context(Patches(DIAGNOSIS))
            undo.enter_context(intercepting(self._collective_kernel))
            wait_tensor = torch.ops._c10d_functional.wait_tensor.default.redispatch
            kernel = self._kernel(self._wait_tensor, wait_tensor)
            library("_c10d_functional", undo).impl("wait_tensor", kernel, KEY, with_keyset=True)
            for owner, name, around in (
                (dist.Work, "wait", self._timed_wait),
                (dist.Work, "get_future", self._timed_future),
                (dist.ProcessGroup, "_start_coalescing", self._start_coalescing),
                (dist.ProcessGroup, "_end_coalescing", self._end_coalescing),
            ):
                never_compiled(patches.wrap(owner, name, around))
            never_compiled(self._gradients_computed)
            never_compiled(self._end_wait)
            self._undo = undo.pop_all()

    def close(self) -> None:
        """Remove the hooks."""
        self._undo.close()

    def _in_training_thread(self) -> bool:
        return threading.get_ident() == self._thread or self._graph_task() >= 0

    def _kernel(self, around: Callable[..., Any], below: Kernel) -> Kernel:
        call, lower_keys = shielded(DIAGNOSIS, around), self._below
        return never_compiled(lambda keys, *a, **k: call(below, keys & lower_keys, *a, **k))

    def _collective_kernel(self, operator: Operator, below: Kernel) -> Kernel:
        if not operator.operation:
            return below
        name, position = operator.name, operator.position
        operation = OPERATIONS.index(operator.operation)
        unbox_group = dist.ProcessGroup.unbox
        recorder, timer, graph_task = self._recorder, self._timer, self._graph_task
        has_peer = name in _WITH_PEER

        # The step leaves the caches cold, so each call in here costs microseconds.
        def kernel(redispatch: Kernel, keys: Any, *args: Any, **kwargs: Any) -> Any:
            tensors = flat(args[0]) or flat(args[position - 1])
            group, task, recorded = unbox_group(args[position]), graph_task(), None
            tracked = task >= 0 or threading.get_ident() == self._thread
            if tensors:
                nbytes, peer = 0, args[2] if has_peer else -1
                for tensor in tensors:  # `nbytes` refuses sparse tensors
                    nbytes += tensor.numel() * tensor.element_size()
                if tensors[0].is_cuda:
                    call = functools.partial(redispatch, keys, *args, **kwargs)
                    if name == "allreduce_" and task >= 0 and _called_by_autograd():
                        call = functools.partial(_with_future, call)
                    return self._call_on_gpu(call, group, tensors[0], operation, nbytes, peer)
                recorded = recorder.enqueue(
                    group, tensors[0].device, operation, nbytes, peer, tracked
                )
            if recorded is None:
                return redispatch(keys, *args, **kwargs)
            if tracked:
                timer.begin_wait()
            try:
                result = redispatch(keys, *args, **kwargs)
            except BaseException:  # passed on: a refused operation must not stay pending
                recorder.finished(recorded)
                raise
            finally:
                if tracked:
                    timer.end_wait()
            in_backward = task >= 0 and self._watch_backward()
            recorder.submitted(recorded, group, work_of(result), in_backward)
            return result

        return self._kernel(kernel, below)

    def _call_on_gpu(
        self,
        call: Callable[[], Any],
        group: Any,
        tensor: torch.Tensor,
        operation: int,
        nbytes: int,
        peer: int,
    ) -> Any:
        described = group, tensor.device, operation, nbytes, peer
        if in_cuda_graph():
            self._progress.has_graphs = True
            return call()
        if not self._in_training_thread():
            self._recorder.enqueue_on_gpu(*described, None)
            return call()
        if group.size() == 1:
            return call()
        self._gpu = tensor.device
        span = self._begin_wait()
        if (recorded := self._recorder.enqueue_on_gpu(*described, span)) is not None:
            recorded.wait = span  # unless it turns out to be asynchronous
        elif span is not None:
            span.begin.opaque = True
        try:
            result = call()
            work, in_backward = work_of(result), self._watch_backward()
            if recorded is not None and self._coalesced is not None:
                self._coalesced.append(recorded)
            if recorded is not None and (work is not None or self._coalesced):
                recorded.wait = None
                recorded.storage, recorded.in_backward = _storage_of(tensor), in_backward
                self._recorder.expect_wait(recorded)
                self._newest = recorded
            self._recorder.launched(work, [recorded] if recorded is not None else [])
            return result
        finally:
            self._end_wait(span)

    def _begin_wait(self, operations: list[GpuOperation] | None = None) -> Span | None:
        """The host or its current stream begins to wait; an empty list: for nothing recorded."""
        if self._gpu is None or (mark := self._progress.mark(self._gpu)) is None:
            self._timer.begin_wait()
            return None
        mark.opaque, span = operations == [], Span(mark)
        for operation in operations or ():
            operation.wait = span
        if mark.stream == self._progress.stream:
            self._timer.begin_wait(mark)
        elif not self._times_stream_waits:
            self._times_stream_waits = True
            never_compiled(self._patches.wrap(Stream, "wait_event", self._timed_stream_wait))
        return span

    @guarded(DIAGNOSIS)
    def _end_wait(self, span: Span | None) -> None:
        if span is None:
            self._timer.end_wait()
            return
        span.end = self._progress.mark(self._gpu) or span.begin
        if span.begin.stream == self._progress.stream:
            self._timer.end_wait(span.end)

    def _timed_stream_wait(self, wait_event: Callable[..., None], stream: Any, event: Any) -> None:
        """Collectives in another stream, as FSDP's are, hold up a step only where it waits."""
        if stream != self._progress.stream or not self._in_training_thread():
            return wait_event(stream, event)
        self._timer.begin_wait()
        try:
            return wait_event(stream, event)
        finally:
            self._timer.end_wait()

    def _timed_future(self, get_future: Callable[..., Any], work: Any) -> Any:
        """With nccl2, asking for the future already makes the current stream wait."""
        newest = self._newest
        if newest is None or not self._in_training_thread():
            return get_future(work)
        if newest not in self._recorder.operations_of(work):
            return get_future(work)
        span = self._begin_wait()
        try:
            return get_future(work)
        finally:
            self._end_wait(span)
            if span is not None and newest.call is not None:
                newest.call.end = span.end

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

    def _wait_tensor(self, redispatch: Callable[..., Any], keys: Any, tensor: torch.Tensor) -> Any:
        """Functional collectives, as of DTensor and compiled graphs, are waited for in C++."""
        if not self._in_training_thread():
            return redispatch(keys, tensor)
        self._recorder.awaiting(None)
        storage = _storage_of(tensor) if tensor.is_cuda else -1
        span = self._begin_wait(self._recorder.take_unwaited(lambda o: o.storage == storage))
        try:
            return redispatch(keys, tensor)
        finally:
            self._end_wait(span)

    def _timed_wait(self, wait: Callable[..., bool], work: Any, *args: Any, **kwargs: Any) -> bool:
        if not self._in_training_thread():
            return wait(work, *args, **kwargs)
        recorded = self._recorder.awaiting(work)
        if self._gpu is None:
            span = None
            self._timer.begin_wait()
        else:
            operations = self._recorder.operations_of(work)
            span = self._begin_wait(self._recorder.take_unwaited(operations.__contains__))
        try:
            return wait(work, *args, **kwargs)
        finally:
            self._end_wait(span)
            if recorded is not None:
                self._recorder.finished(recorded)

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

    @guarded(DIAGNOSIS)
    def _gradients_computed(self) -> None:
        operations = self._recorder.take_unwaited(lambda one: one.in_backward)
        span = self._begin_wait(operations or None)
        self._queue_callback(functools.partial(self._end_wait, span))  # after all that are queued


def _called_by_autograd() -> bool:
    """Whether the kernel that asks was called by C++ code in a backward pass, as DDP's is."""
    caller = sys._getframe(1).f_back
    while caller is not None and caller.f_globals["__name__"].startswith(_LAYERS_ABOVE):
        caller = caller.f_back
    return caller is None or caller.f_code.co_name == "_engine_run_backward"


def _with_future(call: Callable[[], Any]) -> Any:
    """Ask for the future as DDP is about to, so that nccl2's wait for it is a part of the call."""
    result = call()
    if (work := work_of(result)) is not None:
        with contextlib.suppress(RuntimeError):  # a backend without futures
            work.get_future()
    return result


def _storage_of(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if tensor.layout is torch.strided else 0
