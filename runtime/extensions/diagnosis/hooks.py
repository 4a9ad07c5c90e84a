"""Records and times a rank's collectives and its waits for them, without a change to the script.

Collectives are intercepted by a Python *kernel* on torch's ``c10d`` operators, so calls from C++,
such as DDP's, are seen too.  Each hook is a pair of functions that ``wrapper.py`` runs before and
after the original.  What the first returns is passed to the second, and None skips the second.

A step can wait for a collective in several places, and each has a hook:

- the call itself, if it is synchronous or the backend has to connect;
- ``Work.wait()`` and ``Work.get_future()``;
- ``wait_tensor``, for functional collectives;
- the end of a backward pass, where DDP waits for its buckets, and DDP's broadcast of its buffers;
- ``Stream.wait_event()``, for collectives in another CUDA stream.

On a GPU, it is usually the CUDA stream that waits, and not the host.  So there a hook also puts a
*span* around the call or wait: two marks, which are CUDA events (``gpu_operations.py``).

The hooks on collectives are installed only for timed steps, and if ftrain records every collective,
all steps are timed.  The hooks on *transfers* (sends and receives) always stay, because gloo's
flight recorder lacks those, and a script may make its first transfer in any step.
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
# In these operators, the argument after the process group is a peer or a root.
_WITH_PEER = ("send", "recv_", "gather_", "gather_into_tensor_", "scatter_")
# The frames of these modules may lie between a kernel and its real caller.
_OWN_MODULES = (
    "ftrain.runtime.extensions.fast_restart.in_place.",
    "ftrain.runtime.base.patching.",
    "ftrain.runtime.extensions.diagnosis.",
)

# What the first half of a hook passes to the second.  A span is None where no mark was recorded.
# For a call on a GPU: its span, its record, the tensor that it writes, and whether DDP has made it.
_GpuCall = tuple[Span | None, GpuOperation | None, torch.Tensor, bool]
# For a wait: its span, and the CPU operation that is complete after it.
_Wait = tuple[Span | None, Operation | None]
# For `get_future()`: its span, and the GPU operation whose call it prolongs.
_FutureWait = tuple[Span | None, GpuOperation | None]


class CollectiveHooks:
    """Installs the hooks, which feed ``recorder`` and ``timer`` until :meth:`close`.

    ``RankTelemetry`` owns it, and has to create it in the training thread.  A hook runs in
    whichever thread makes the call.  Only calls of the training thread and of autograd can hold up
    a step.

    Args:
        costs: is charged with the hooks' own time.
        only_transfers: collectives are timed but not recorded, since the flight recorder has them.
        counted: is told of each call, if some groups are known only by their sequence numbers.

    Raises:
        AttributeError, RuntimeError: this torch lacks the private interfaces that are used here.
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
        self._recorder = recorder
        self._timer = timer
        self._costs = costs
        self._only_transfers = only_transfers
        self._wrapper_costs: dict[str, HookCost] = {}  # by the wrapped function's name
        self._progress: GpuProgress = timer.progress
        self._thread = get_ident()
        self._closed = False

        # The hooks that come and go.  `_patches`, below, has those that stay until `close()`.
        self._timing_patches = Patches(DIAGNOSIS)  # in timed steps
        self._wait_patches = Patches(DIAGNOSIS)  # on `Work`, in timed steps and around transfers
        self.follows_waits = False  # `_wait_patches` are installed
        self._marks_backward = False  # the hook `_mark_backward` is installed
        self._times_stream_waits = False  # the hook on `Stream.wait_event` is installed

        self._has_transferred = False  # in this step
        self.other_thread_s = -math.inf  # when a thread that does not train last made a collective
        self._watched_graph_task = -1  # the newest backward pass that has got our callback
        self._gpu: torch.device | None = None  # the device of the newest collective on a GPU
        self._newest_async: GpuOperation | None = None
        self._broadcast: Span | None = None  # while the host is in DDP's broadcast of its buffers
        # While torch coalesces operations: those that it will launch together, as one Work.
        self._coalesced: list[GpuOperation] | None = None

        core: Any = torch._C
        # Returns the id of the backward pass that the calling thread is in, or -1.
        self._graph_task: Callable[[], int] = core._current_graph_task_id
        self._queue_callback = torch.autograd.Variable._execution_engine.queue_callback
        self._below = keys_below()  # the dispatch keys with which a kernel passes its call on
        self._install()

    def _install(self) -> None:
        """Install the lasting hooks, and those of a timed step.  An error removes them again."""
        with contextlib.ExitStack() as undo:
            self._patches = undo.enter_context(Patches(DIAGNOSIS))
            self._kernel_cost, wait_cost = map(self._costs.add_hook, dispatch_probes(undo))
            wait_tensor = torch.ops._c10d_functional.wait_tensor.default._handle.redispatch_boxed
            self._wait_kernel = wrapped(
                wait_tensor, self._begin_tensor_wait, self._end_any_wait, wait_cost, self._below
            )
            undo.enter_context(intercepting(self._collective_kernel, collectives=False))
            undo.callback(self._wait_patches.close)
            undo.callback(self._timing_patches.close)
            if self._timer.timed:
                self.start_timing()
            for name, around in (
                ("_start_coalescing", self._start_coalescing),
                ("_end_coalescing", self._end_coalescing),
            ):
                never_compiled(self._patches.wrap(dist.ProcessGroup, name, around))
            self._gradients_computed = self._callback(self._begin_bucket_wait)
            self._buckets_reduced = self._callback(lambda args: self._end_wait(*args))
            self._undo = undo.pop_all()

    def close(self) -> None:
        """Remove the hooks."""
        self._closed = True  # a library may have kept a wrapper
        self._undo.close()

    def start_timing(self) -> None:
        """Install the hooks on collectives and waits.  Call it between two steps."""
        self._timing_patches.enter_context(intercepting(self._collective_kernel, transfers=False))
        functional = library("_c10d_functional", self._timing_patches)
        add_kernel(functional, "wait_tensor", self._wait_kernel, self._timing_patches)
        # DDP broadcasts its buffers through this before forward, and waits for them in C++.
        begin = self._begin_broadcast
        end = self._end_broadcast
        self._wrap(self._timing_patches, dist, "_broadcast_coalesced", begin, end)
        self._follow_waits()

    def stop_timing(self) -> None:
        """Remove the hooks on collectives.  Call it between two steps.

        On a GPU, the first call also installs the hook that marks the backward pass of untimed
        steps.
        """
        self._timing_patches.close()
        self._times_stream_waits = False
        if self._progress.stream is not None and not self._marks_backward:
            self._marks_backward = True
            autograd: Any = torch.autograd
            self._wrap(
                self._patches, autograd, "_engine_run_backward", self._mark_backward, _do_nothing
            )

    def before_untimed_step(self) -> None:
        """Remove the hooks on waits, unless the previous step has made transfers."""
        if not self._has_transferred:
            self._wait_patches.close()
            self.follows_waits = False
        self._has_transferred = False

    def _follow_waits(self) -> None:
        """Install the hooks on ``Work``, unless they are installed."""
        if not self.follows_waits:
            self.follows_waits = True
            patches = self._wait_patches
            self._wrap(patches, dist.Work, "wait", self._begin_work_wait, self._end_any_wait)
            self._wrap(patches, dist.Work, "get_future", self._begin_future, self._end_future)

    def _mark_backward(self, args: tuple[Any, ...]) -> None:
        """Record a mark where the backward pass of an untimed step begins.

        With the mark at the step's end, it shows which GPU has not reached a collective.
        """
        if not self._timer.timed and get_ident() == self._thread:
            self._progress.mark()

    def _wrap(self, patches: Patches, owner: Any, name: str, begin: Begin, end: End) -> None:
        """Run ``begin`` and ``end`` around ``owner.name`` until ``patches`` is closed."""
        if name not in self._wrapper_costs:
            self._wrapper_costs[name] = self._costs.add_hook()
        cost = self._wrapper_costs[name]
        wrap_with(patches, owner, name, lambda original: wrapped(original, begin, end, cost))

    def _callback(self, action: Begin) -> Callable[..., None]:
        """Return ``action`` as a callback for autograd, guarded and counted like the hooks."""
        return wrapped(_do_nothing, action, _do_nothing, self._costs.add_hook())

    def _in_training_thread(self) -> bool:
        """Whether the caller is the training thread or a backward pass; False once closed."""
        return (get_ident() == self._thread or self._graph_task() >= 0) and not self._closed

    def _collective_kernel(self, operator: Operator, below: Kernel) -> Kernel:
        """Return the kernel for one ``c10d`` operator, which passes each call on to ``below``."""
        if not operator.operation:
            return below
        position = operator.position + 1  # of the process group; the dispatch keys come first
        operation = OPERATIONS.index(operator.operation)
        unbox_group = dist.ProcessGroup.unbox
        recorder = self._recorder
        timer = self._timer
        graph_task = self._graph_task
        has_peer = operator.name in _WITH_PEER
        is_all_reduce = operator.name == "allreduce_"
        is_transfer = operator.is_transfer
        is_all_to_all = operator.operation == "all_to_all"
        counted = self._counted
        is_recorded = is_transfer or not self._only_transfers

        # The step leaves the CPU's caches cold, so each call in these two costs microseconds.
        def begin(args: tuple[Any, ...]) -> Operation | _GpuCall | bool | None:
            tensors = flat(args[1]) or flat(args[position - 1])  # the outputs, or else the inputs
            if not tensors:
                return None
            group = unbox_group(args[position])
            first = tensors[0]
            peer = args[position + 1] if has_peer else -1
            if counted is not None:
                self._note_counted_call(counted, operator, group, tensors)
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
            if isinstance(call, bool):  # on the CPU, and only timed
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
                recorder.submitted(call, work_of(result), awaited=self._watch_backward())

        return wrapped(below, begin, end, self._kernel_cost, self._below)

    def _add_load(self, args: tuple[Any, ...], position: int) -> None:
        """Count an all-to-all's data as this rank's load, if the sizes may differ between ranks.

        They may with a list of tensors, or with split sizes, which follow the group in ``args``.
        """
        outputs = args[1]
        if isinstance(outputs, list) or args[position + 1]:
            self._timer.load.add(flat(outputs), flat(args[position - 1]))

    def _note_counted_call(
        self, counted: CountedGroups, operator: Operator, group: Any, tensors: list[torch.Tensor]
    ) -> None:
        """Tell ``counted`` what a sequence number does not show about this call."""
        if operator.is_transfer:
            counted.note_transfer(group.group_name, tensors[0].device.type)
        elif not self._in_training_thread():
            counted.note_other_thread(group.group_name, tensors[0].device.type)
        elif tensors[0].is_cuda and self._coalesced is None and not in_cuda_graph():
            counted.begin_call(group.group_name, operator.operation, _nbytes(tensors))

    def _begin_timing(
        self, group: Any, tensor: torch.Tensor, is_all_reduce: bool
    ) -> _GpuCall | bool | None:
        """Begin a collective that is timed but not recorded.

        Returns a ``_GpuCall`` on a GPU, True on the CPU, and None if the step does not wait for it.
        """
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
        """Record an operation on a GPU, and open the span around its call.

        Returns None if the step does not wait for it.
        """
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
            span.begin.opaque = True  # the GPU may wait here for an operation that has no record
        return span, recorded, tensor, by_ddp

    def _end_on_gpu(self, call: _GpuCall, result: Any) -> None:
        """Close the span around a call on a GPU, and note where the operation will be awaited."""
        span, recorded, tensor, by_ddp = call
        try:
            if self._counted is not None:
                self._counted.end_call()
            if result is RAISED:
                return
            work = work_of(result)
            in_backward = self._watch_backward()
            # DDP is about to ask for the future in C++, where no hook sees it, and with nccl2 that
            # makes the stream wait.  Asking first puts that wait inside this span.
            if by_ddp and work is not None:
                with contextlib.suppress(RuntimeError):  # a backend without futures
                    work.get_future()

            if recorded is not None:
                if self._coalesced is not None:
                    self._coalesced.append(recorded)
                if self._broadcast is not None:
                    recorded.wait = self._broadcast
                elif work is not None or self._coalesced:
                    # The operation is asynchronous, so a later hook will give it its wait.
                    recorded.wait = None
                    recorded.storage = _storage_of(tensor)
                    recorded.in_backward = in_backward
                    self._recorder.expect_wait(recorded)
                    self._newest_async = recorded
            self._recorder.launched(work, [recorded] if recorded is not None else [])
        finally:
            self._end_wait(span)

    def _begin_wait(self, operations: list[GpuOperation] | None = None) -> Span | None:
        """Begin a wait of the host or of its current stream, and return its span on a GPU.

        ``operations`` are the asynchronous operations that are complete after the wait.  An empty
        list, unlike None, says that the wait is for something that was not recorded.
        """
        mark = None if self._gpu is None else self._progress.mark(self._gpu)
        if mark is None:
            self._timer.begin_wait()
            return None
        mark.opaque = operations == [] and not self._only_transfers
        span = Span(mark)
        for operation in operations or ():
            operation.wait = span

        if mark.stream is self._progress.stream:
            self._timer.begin_wait(mark)
        elif self._timer.timed and not self._times_stream_waits:
            # This wait is in another stream, so the step is held up only where it waits for that.
            self._times_stream_waits = True
            patches = self._timing_patches
            self._wrap(patches, Stream, "wait_event", self._begin_stream_wait, self._end_any_wait)
        return span

    def _end_wait(self, span: Span | None) -> None:
        """End the wait for which ``_begin_wait`` has returned ``span``."""
        if span is None:
            self._timer.end_wait()
            return
        span.end = self._progress.mark(self._gpu) or span.begin
        if span.begin.stream is self._progress.stream:
            self._timer.end_wait(span.end)

    def _end_any_wait(self, wait: _Wait, result: Any) -> None:
        """End a wait, and complete its CPU operation.  Most hooks on waits end with this."""
        span, recorded = wait
        self._end_wait(span)
        if recorded is not None:
            self._recorder.finished(recorded)

    def _begin_work_wait(self, args: tuple[Any, ...]) -> _Wait | None:
        """Begin ``Work.wait()``."""
        if not self._in_training_thread():
            return None
        work = args[0]
        recorded = self._recorder.awaiting(work)
        if self._gpu is None:
            self._timer.begin_wait()
            return None, recorded
        operations = self._recorder.operations_of(work)
        # An untimed step records marks only for transfers.
        if not operations and not self._timer.timed:
            return None if recorded is None else (None, recorded)
        return self._begin_wait(self._recorder.take_unwaited(operations.__contains__)), recorded

    def _begin_tensor_wait(self, args: tuple[Any, ...]) -> _Wait | None:
        """Begin ``wait_tensor``, the wait for a functional collective of DTensor or compiled code.

        Its ``Work`` is waited for in C++, so on a GPU the operation is found by the tensor's
        storage.
        """
        if not self._in_training_thread():
            return None
        self._recorder.awaiting(None)
        if self._gpu is None:
            self._timer.begin_wait()
            return None, None
        tensor = args[1]
        storage = _storage_of(tensor) if tensor.is_cuda else -1
        operations = self._recorder.take_unwaited(lambda operation: operation.storage == storage)
        return self._begin_wait(operations), None

    def _begin_broadcast(self, args: tuple[Any, ...]) -> _Wait | None:
        """Begin DDP's broadcast of its buffers, which is one wait for all collectives inside."""
        if not self._in_training_thread():
            return None
        self._broadcast = self._begin_wait()
        return self._broadcast, None

    def _end_broadcast(self, wait: _Wait, result: Any) -> None:
        self._broadcast = None
        self._end_any_wait(wait, result)

    def _begin_stream_wait(self, args: tuple[Any, ...]) -> _Wait | None:
        """Begin ``Stream.wait_event()``, if it makes the steps' stream wait.

        Collectives in another stream, as FSDP's are, hold up a step only there.
        """
        if args[0] != self._progress.stream or not self._in_training_thread():
            return None
        self._timer.begin_wait()
        return None, None

    def _begin_future(self, args: tuple[Any, ...]) -> _FutureWait | None:
        """Begin ``Work.get_future()``, which with nccl2 already makes the current stream wait."""
        if self._gpu is None or not self._in_training_thread():
            return None
        newest = self._newest_async
        if newest in self._recorder.operations_of(args[0]):
            return self._begin_wait(), newest
        if self._only_transfers and self._timer.timed:
            return self._begin_wait(), None
        return None

    def _end_future(self, wait: _FutureWait, result: Any) -> None:
        """End ``Work.get_future()``, and extend the span of the operation's call over it."""
        span, operation = wait
        self._end_wait(span)
        if span is not None and operation is not None and operation.call is not None:
            operation.call.end = span.end

    def _start_coalescing(self, start: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Begin to collect the operations that torch will launch together."""
        if self._in_training_thread():
            self._coalesced = []
        return start(*args, **kwargs)

    def _end_coalescing(self, end: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Tell the recorder that the resulting ``Work`` stands for all collected operations."""
        if not self._in_training_thread():
            return end(*args, **kwargs)
        operations = self._coalesced or []
        self._coalesced = None
        work = end(*args, **kwargs)
        self._recorder.launched(work, operations)
        return work

    def _watch_backward(self) -> bool:
        """Return whether a backward pass is running, and have its final callbacks timed as a wait.

        DDP waits for its buckets in C++, in a callback that it queues after its last all-reduce.
        Autograd runs callbacks in order, so two of ours can enclose that one:

        1. The pass's first collective queues ``_gradients_computed``, ahead of DDP's callback.
        2. That begins the wait, and queues ``_buckets_reduced`` behind all other callbacks.
        3. DDP's callback waits, and then ``_buckets_reduced`` ends the wait.
        """
        task = self._graph_task()
        if task >= 0 and task != self._watched_graph_task:
            self._watched_graph_task = task
            with contextlib.suppress(RuntimeError):  # compiled autograd takes no callbacks
                self._queue_callback(self._gradients_computed)
        return task >= 0

    def _begin_bucket_wait(self, args: tuple[Any, ...]) -> None:
        """Begin the wait for the backward pass's collectives: step 2 of ``_watch_backward``."""
        operations = self._recorder.take_unwaited(lambda operation: operation.in_backward)
        span = self._begin_wait(operations or None)
        self._queue_callback(functools.partial(self._buckets_reduced, span))


def _do_nothing(*args: Any) -> None:
    pass


def _called_by_autograd() -> bool:
    """Whether C++ code in a backward pass, such as DDP's, has called the current kernel.

    Then the first frame outside our own modules is the one that has started the backward pass, or
    there is none, because this is autograd's own thread.
    """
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
    """Return the address of the tensor's storage; 0 if it has none, as a sparse tensor."""
    return tensor.untyped_storage().data_ptr() if tensor.layout is torch.strided else 0
