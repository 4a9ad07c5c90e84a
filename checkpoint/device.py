"""All of ftrain's CUDA calls: the rank's GPU, streams, events, pinned memory, RNG state, graphs.

Nothing here initializes CUDA in a process that has not used it.
"""

from __future__ import annotations

import ctypes
import functools
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any, Protocol

import torch

from ftrain.comms.errors import SessionError

Stream = torch.cuda.Stream
Event = torch.cuda.Event

_SUPPORTED = ("cpu", "cuda", "meta")
_REGISTER_PORTABLE = 1  # cudaHostRegisterPortable: pinned for every GPU
# The runtime's codes (driver_types.h) that every call returns once the GPU or a kernel has failed:
# ECC, NVLink, a contained error, a kernel's faults, MPS, an external device, and an unknown error.
_GPU_FAILED = frozenset({214, 220, 226, 700, 702, 710, *range(714, 720), 721, 810, 911, 999})
_OUT_OF_MEMORY = 2  # cudaErrorMemoryAllocation
_NOT_READY = 600  # CUDA_ERROR_NOT_READY
_STREAM_NON_BLOCKING = 1  # CU_STREAM_NON_BLOCKING: it does not wait for the default stream
_CAPTURE_MODE_RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED

_cuda: Any = torch.cuda  # much of it has no type annotations
_model_gpu: torch.device | None = None
_told_of_refusal = False
_shared_streams: dict[torch.Stream, Stream] = {}
_live_pinned: dict[weakref.ref[torch.Tensor], torch.UntypedStorage] = {}  # see defer_free
_dropped_pinned: list[torch.UntypedStorage] = []


# ---- which devices


def cuda_in_use() -> bool:
    """Whether this process has initialized CUDA."""
    return bool(_cuda.is_initialized())


def release_cached_memory() -> None:
    """Give the GPU memory of freed tensors back to the driver."""
    if cuda_in_use():
        _cuda.empty_cache()


def has_accelerator(kind: str) -> bool:
    """Whether this process can use devices of this type."""
    found = torch.accelerator.current_accelerator(check_available=True)
    return found is not None and found.type == kind


def gpu_names() -> tuple[str, ...]:
    """The name of each GPU that this process can use.  Initializes CUDA if there is one."""
    return tuple(torch.cuda.get_device_name(index) for index in range(gpu_count()))


def library_versions() -> dict[str, str]:
    """The versions of CUDA and NCCL in this build of torch, or "none"."""
    nccl = _cuda.nccl.version() if torch.distributed.is_nccl_available() else ("none",)
    return {"CUDA": torch.version.cuda or "none", "NCCL": ".".join(map(str, nccl))}


class _OnDevice(Protocol):
    @property
    def device(self) -> torch.device: ...


def gpus_of(tensors: Iterable[_OnDevice]) -> tuple[torch.device, ...]:
    """The GPUs that hold these tensors, in the order of their indices."""
    gpus = (device for device in {t.device for t in tensors} if device.type == "cuda")
    return tuple(sorted(gpus, key=lambda gpu: gpu.index))


def use_devices_of(tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
    """Take the rank's GPU from its models' named tensors: a script need not call ``set_device``.

    Raises:
        SessionError: the script uses an accelerator whose state can't be saved.
    """
    global _model_gpu
    first = None
    for name, tensor in tensors:
        if tensor.device.type not in _SUPPORTED:
            raise SessionError(_unsupported(f"{name} is on {tensor.device}", tensor.device.type))
        if first is None and tensor.is_cuda:
            first = tensor.device
    other = torch.accelerator.current_accelerator()
    if other is not None and other.type not in _SUPPORTED:  # the weights may be offloaded
        is_initialized = getattr(getattr(torch, other.type, None), "is_initialized", bool)
        if is_initialized():
            raise SessionError(_unsupported(f"the script uses torch.{other.type}", other.type))
    _model_gpu = first


def _unsupported(what: str, kind: str) -> str:
    return (
        f"{what}, and ftrain can't save the random number generators of {kind} devices or order "
        "its copies after their kernels: train on cpu or cuda, or launch the script without a "
        "Session to have it restarted from its own checkpoints"
    )


def rank_gpu() -> torch.device:
    """The GPU of the rank's models, or else the current one.  Initializes CUDA."""
    return _model_gpu or torch.device("cuda", _cuda.current_device())


def training_gpu() -> torch.device | None:
    """The rank's GPU if the script computes on one, as it also does with offloaded parameters."""
    if _model_gpu is not None or not cuda_in_use():
        return _model_gpu
    return gpu if _cuda.memory_reserved(gpu := rank_gpu()) else None


def use_in_thread(gpu: torch.device) -> None:
    """Prepare one of ftrain's own threads for CUDA calls.

    A new thread's device is GPU 0, on which it would create a context.  And while the script
    captures a graph in ``torch.cuda.graph``'s default mode, a thread that waits for an event or
    allocates memory invalidates that capture, unless the thread is in relaxed mode.
    """
    _cuda.set_device(gpu)
    if (exchange := _driver_function("cuThreadExchangeStreamCaptureMode")) is not None:
        exchange(ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED)))


@functools.cache
def _driver_function(name: str) -> Any:
    with suppress(OSError, AttributeError):  # ROCm has no such library
        return getattr(ctypes.CDLL("libcuda.so.1"), name)
    return None


def thread_initializer(gpus: Iterable[torch.device]) -> Callable[[], None]:
    """A function that makes a helper thread work in the streams that are current here and now."""
    streams = [current_stream(gpu) for gpu in gpus]

    def initialize() -> None:
        for stream in streams:
            use_in_thread(stream.device)
            torch.cuda.set_stream(stream)

    return initialize


def in_cuda_graph() -> bool:
    """Whether the current stream's work is being captured into a CUDA graph instead of run."""
    return bool(_cuda.is_initialized() and _cuda.is_current_stream_capturing())


def graph_classes() -> list[type]:
    """torch's classes that capture a CUDA graph between ``capture_begin`` and ``capture_end``."""
    return [_cuda.CUDAGraph, *filter(None, [getattr(torch.accelerator, "Graph", None)])]


# ---- streams and events


def new_stream(gpu: torch.device) -> Stream:
    """A stream that runs beside the script's, and is never destroyed.

    ``torch.cuda.Stream()`` hands out the same 32 in turn, so the script could get that one too, and
    capture a graph in it.
    """
    create, handle = _driver_function("cuStreamCreate"), ctypes.c_void_p()
    with _cuda.device(gpu):
        created = create is not None and create(ctypes.byref(handle), _STREAM_NON_BLOCKING) == 0
    stream: Stream = _cuda.ExternalStream(handle.value, gpu) if created else _cuda.Stream(gpu)
    return stream


@functools.cache
def own_stream(gpu: torch.device, purpose: str) -> Stream:
    """The process's one :func:`new_stream` on ``gpu`` for ``purpose``."""
    return new_stream(gpu)


def current_stream(gpu: torch.device) -> Stream:
    """The calling thread's stream on ``gpu``."""
    return torch.cuda.current_stream(gpu)


def shared_current_stream(gpu: torch.device) -> Stream:
    """:func:`current_stream` in a sixth of the time, and the same object for the same stream."""
    key = torch.accelerator.current_stream(gpu.index)
    if (stream := _shared_streams.get(key)) is None:
        stream = _shared_streams.setdefault(key, current_stream(gpu))
    return stream


def on_stream(stream: Stream) -> AbstractContextManager[object]:
    """A context in which ``stream`` is the current one."""
    return torch.cuda.stream(stream)


def continue_in(stream: Stream, *, after: Stream) -> None:
    """Make ``stream`` the current one, and make it wait for all that is enqueued in ``after``."""
    stream.wait_stream(after)
    torch.cuda.set_stream(stream)


def record_use(tensor: torch.Tensor) -> None:
    """Once the tensor is freed, its memory is not reused before the current stream's work ends."""
    tensor.record_stream(current_stream(tensor.device))


def timing_event(gpu: torch.device | None = None) -> Event | None:
    """An event for ``elapsed_time`` in the current stream; None while a graph is captured."""
    return None if in_cuda_graph() else timing_event_in(current_stream(gpu or rank_gpu()))


def timing_event_in(stream: Stream) -> Event:
    """An event for ``elapsed_time`` in ``stream``, which must not be capturing a graph."""
    event: Event = _cuda.Event(enable_timing=True)
    event.record(stream)
    return event


def is_default_stream(stream: Stream) -> bool:
    """Whether it is its GPU's default stream, in which no graph can be captured."""
    return bool(stream == torch.cuda.default_stream(stream.device))


def has_passed(event: Event) -> bool:
    """Whether the GPU has reached ``event``.  Raises RuntimeError if the GPU has failed.

    Unlike ``event.query()`` it releases the GIL, because the driver may block the call while
    another thread is inside it.
    """
    if (query := _driver_function("cuEventQuery")) is None:
        return bool(_cuda.Event.query(event))
    if (status := query(ctypes.c_void_p(event.cuda_event))) not in (0, _NOT_READY):
        raise RuntimeError(f"CUDA error {status} in cuEventQuery")
    return bool(status == 0)


def is_idle(stream: Stream) -> bool:
    """Whether ``stream`` has completed all its work.  Like :func:`has_passed`, without the GIL."""
    if (query := _driver_function("cuStreamQuery")) is None:
        return bool(_cuda.Stream.query(stream))
    return bool(query(ctypes.c_void_p(stream.cuda_stream)) != _NOT_READY)


def seconds_between(start: Event, end: Event) -> float:
    """The time between two timing events that the GPU has reached.  Releases the GIL."""
    if (elapsed := _driver_function("cuEventElapsedTime")) is None:
        return float(_cuda.Event.elapsed_time(start, end)) / 1e3
    milliseconds = ctypes.c_float()
    handles = (ctypes.c_void_p(event.cuda_event) for event in (start, end))
    if status := elapsed(ctypes.byref(milliseconds), *handles):
        raise RuntimeError(f"CUDA error {status} in cuEventElapsedTime")
    return milliseconds.value / 1e3


class StreamEvents:
    """An event in the current stream of each of some GPUs, after all that is enqueued there."""

    __slots__ = ("_events", "gpus")

    def __init__(self, gpus: Iterable[torch.device]) -> None:
        self.gpus = tuple(gpus)
        # blocking: a waiting thread sleeps instead of taking a core from the script
        self._events = [_cuda.Event(blocking=True) for _ in self.gpus]
        for gpu, event in zip(self.gpus, self._events, strict=True):
            event.record(current_stream(gpu))

    def query(self) -> bool:
        """Whether the GPUs have reached the events."""
        return all(event.query() for event in self._events)

    def synchronize(self) -> None:
        """Block the calling thread until they have."""
        for event in self._events:
            event.synchronize()

    def hold_back(self) -> None:
        """Make the current streams wait for the events, without blocking the calling thread."""
        for gpu, event in zip(self.gpus, self._events, strict=True):
            current_stream(gpu).wait_event(event)


# ---- pinned memory


def pinned_bytes(nbytes: int) -> torch.Tensor:
    """Uninitialized host memory that GPUs copy to and from asynchronously."""
    return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)


def copy_to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Enqueue a copy to pinned memory in the current stream, and return it unfilled."""
    copy = tensor.detach().to("cpu", non_blocking=True)
    if tensor.is_cuda and tensor.layout is torch.strided and tensor.numel():
        _dropped_pinned.clear()  # CUDA has just accepted a call
        defer_free(copy)
    return copy


def defer_free(pinned: torch.Tensor) -> None:
    """Keep a pinned tensor's memory, once it is dropped, until the next :func:`copy_to_host`.

    torch aborts the process if memory that an asynchronous copy has used is freed after a CUDA
    error, maybe before the script's own error is reported.
    """
    # Not weakref.finalize: it stops working at exit, when threads still drop their tensors.
    _live_pinned[weakref.ref(pinned, _keep_dropped)] = pinned.untyped_storage()


def _keep_dropped(pinned: weakref.ref[torch.Tensor]) -> None:
    _dropped_pinned.append(_live_pinned.pop(pinned))


class PageLock:
    """Pins ``view``, whole pages of a mapping, until :meth:`release` or garbage collection.

    A GPU copies to pinned memory asynchronously.  Other memory goes through a buffer of the driver
    while the calling thread waits: measured on an H200, at 1 to 13 GB/s instead of 55.  If the
    driver refuses, copies are slower and still correct, and ``refusal`` is its error code.

    Args:
        view: the memory, which stays mapped while it is pinned.
        gpus: those that will copy to it; with none, nothing is pinned.  None: the rank's, if the
            process uses CUDA.
    """

    def __init__(self, view: memoryview, gpus: Sequence[torch.device] | None = None) -> None:
        self.refusal = 0
        self._unpin: Callable[[], object] | None = None
        if gpus is None:
            gpus = [rank_gpu()] if cuda_in_use() else []
        if not view.nbytes or not gpus:
            return
        address = ctypes.addressof(ctypes.c_char.from_buffer(view))
        code = _call_runtime(gpus[0], "cudaHostRegister", address, view.nbytes, _REGISTER_PORTABLE)
        if code and code not in _GPU_FAILED:
            self.refusal = code
        if code == 0:
            # Holds the view: a new mapping at a still pinned address would miss the GPU's copies.
            self._unpin = unpin = weakref.finalize(self, _unpin, gpus[0], address, view)
            unpin.atexit = False

    def release(self) -> None:
        """Unpin it; no copy may be in progress."""
        if self._unpin is not None:
            self._unpin()


def pin_or_warn(
    view: memoryview, gpus: Sequence[torch.device] | None, warn: Callable[[str], None]
) -> PageLock:
    """A :class:`PageLock`; ``warn`` is called for the first refusal in this process."""
    global _told_of_refusal
    lock = PageLock(view, gpus)
    if lock.refusal and not _told_of_refusal:
        _told_of_refusal = True
        advice = ": check the host's free memory" if lock.refusal == _OUT_OF_MEMORY else ""
        warn(
            f"the driver refused to pin snapshot memory for {gpus[0] if gpus else 'the GPU'} "
            f"(CUDA error {lock.refusal}), so copies to it are several times slower{advice}"
        )
    return lock


def _unpin(gpu: torch.device, address: int, view: memoryview) -> None:
    _call_runtime(gpu, "cudaHostUnregister", address)


def _call_runtime(gpu: torch.device, function: str, *arguments: int) -> int | None:
    """The call's error code; None if the GPU has failed.  It runs in a new thread, because CUDA
    remembers an error for the calling thread and would raise it at that thread's next kernel."""
    results: list[int] = []

    def run() -> None:
        with suppress(RuntimeError):  # the GPU has failed, which the training thread reports
            use_in_thread(gpu)
            results.append(int(getattr(_cuda.cudart(), function)(*arguments)))

    thread = threading.Thread(target=run, name="ftrain-pin", daemon=True)
    thread.start()
    thread.join()
    return results[0] if results else None


# ---- random number generators


def gpu_count() -> int:
    """How many GPUs this process can use."""
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def gpu_rng_states() -> list[torch.Tensor]:
    """The state of each GPU's default generator.  Reading it does not wait for the GPU."""
    return torch.cuda.get_rng_state_all()


def default_gpu_generators() -> tuple[torch.Generator, ...]:
    """Each GPU's default generator; empty before CUDA is initialized."""
    return tuple(torch.cuda.default_generators)


def seeded_gpu_rng_states(seeds: Iterable[int]) -> list[torch.Tensor]:
    """The states of new generators, one for each GPU in order."""
    return [
        torch.Generator(f"cuda:{index}").manual_seed(seed).get_state()
        for index, seed in enumerate(seeds)
    ]


def set_gpu_rng_states(states: Sequence[torch.Tensor], saved_gpu: int | None) -> None:
    """Load :func:`gpu_rng_states` of a rank that trained on GPU ``saved_gpu``; None: unknown.

    With another number of ranks per node the rank's GPU has another index, and its state follows.
    """
    count = gpu_count()
    by_index = dict(enumerate(states))
    if count and saved_gpu is not None and (own := rank_gpu().index) != saved_gpu:
        by_index[saved_gpu] = by_index.get(own, states[saved_gpu])
        by_index[own] = states[saved_gpu]
    for index, state in by_index.items():
        if index < count:
            torch.cuda.set_rng_state(state, index)


def fork_rng(device: torch.device) -> AbstractContextManager[object]:
    """A context that restores the CPU's and this device's RNG state when it ends."""
    return torch.random.fork_rng([device] if device.type == "cuda" else [])
