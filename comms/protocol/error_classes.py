"""Classifies a rank's error: a peer's failure, its own GPU's, a lack of GPU memory, or another.

The input is text, ``"TypeName: message"``, because an error may also come from a dead process's
stderr or from an event log.  The patterns follow the messages of torch, gloo, NCCL, CUDA and
Transformer Engine.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from functools import lru_cache


class ErrorClass(Enum):
    """What an error says about where the fault is."""

    PEER = auto()  # another rank went away or does not answer: a consequence, not a cause
    DEVICE = auto()  # a CUDA error in this rank
    OUT_OF_MEMORY = auto()  # on this rank's GPU
    OTHER = auto()


def _any_of(*patterns: str) -> re.Pattern[str]:
    return re.compile("|".join(patterns))


_TYPE = re.compile(r"(?:^| raised )(?:\w+(?:\.|::))*(\w+): ")
_OUT_OF_MEMORY = _any_of(
    r"(?:CUDA|HIP) out of memory",
    r"(?:CUDA|HIP)(?: driver)? [eE]rror: out of memory",
    r"cuBLAS Error: the resource allocation failed",
    r"Triton Error \[CUDA\]: out of memory",
    r"Cuda failure (?:\d+ )?'out of memory'",
    r"Failed to CUDA (?:calloc|malloc)",
    r"CU(?:BLAS|DNN|SOLVER|SPARSE)_STATUS_\w*ALLOC\w*_FAILED",
)
_DEVICE_FAULT = _any_of(
    r"uncorrectable (?:ECC|NVLink) error",
    r"GPU has fallen off the bus",
    r"GPU is lost",
    r"GPU requires (?:reset|restart)",
)
_MISSING_GPU = re.compile(r"invalid device ordinal")
_HARDWARE = _any_of(
    _DEVICE_FAULT.pattern,
    _MISSING_GPU.pattern,  # the last rank's error, once CUDA counts one GPU fewer
    r"over nvlink or a hardware error",
    r"CUDA(?: [eE]rror:)? unknown error",
    r"Cuda failure (?:999|'unknown error')",
    r"nvmlDeviceGetHandleByIndex\(\d+\) failed: Unknown Error",  # NCCL opens all GPUs of its host
    r"system not yet initialized",  # NVSwitch's fabric manager is down
    r"busy or unavailable",
    r"no CUDA-capable device",
    r"No CUDA GPUs are available",
    r"CUDA driver initialization failed",
)
_DEVICE = _any_of(
    r"(?:CUDA|HIP)(?: driver)? [eE]rror(?: during \w+ event query)?: ",
    r"Triton Error \[CUDA\]",
    r"Cuda failure",
    # cuDNN's frontend names the failed call before the status.
    r"cuDNN [eE]rror: .*?CUDNN_STATUS_(?:EXECUTION_FAILED|INTERNAL_ERROR|MAPPING_ERROR)",
    # The other statuses mean an unsupported shape or type.
    r"cuBLAS Error: (?:the function failed to launch|an internal operation failed"
    r"|an access to GPU memory space failed|the library was not initialized)",
    r"cudaError[A-Z]\w+",  # from Thrust and from extensions
    r"Unexpected error from cudaGetDeviceCount",
    _HARDWARE.pattern,
)
_DEVICE_IN_NCCL = re.compile(r"unhandled cuda error")  # the details, if any, follow later
_TIMEOUT = _any_of(
    r"Timed out waiting \d+ms for (?:recv|send) operation",  # gloo
    r"collective (?:operation )?timeout",  # ProcessGroupNCCL, up to torch 2.14
    r"detected operation timeout",  # nccl2, here and below
    r"(?:NCCL|collective) operation timed out",
    r"Work timed out during finalize",
)
# nccl2 gives these after any error of its communicator, and has only logged which one it was.
_AFTER_LOGGED_ERROR = _any_of(
    r"NCCL operation failed",
    r"timeout watchdog detected operation error",
    r"NCCL communicator was aborted after a previous error",
)
# Without NCCL's last error, which nccl2's watchdog leaves out.
_BARE_SYSTEM_ERROR = re.compile(
    r"(?:ncclSystemError|unhandled system error)"
    r"(?![\s\S]*Last [eE]rror:\s*(?!Unknown NCCL Error)\S)"
)
_PEER = _any_of(
    _TIMEOUT.pattern,
    r"Connection (?:reset|closed|refused|timed out|was likely closed)",
    r"Broken pipe",
    r"Socket Timeout",
    # gloo
    r"\[(?!enforce fail)[^\[\]]*gloo/transport/\w+/(?:pair|buffer|unbound_buffer|context)\.",
    r"Application timeout caused pair closure",
    r"connectFullMesh failed",
    r"(?:failed to pass|timed out in|successfully reached) monitoredBarrier",
    # NCCL, and torch's watchdog
    r"ncclRemoteError",
    r"remote process exited",
    r"Software caused connection abort",
    r"Socket recv failed",
    r"Proxy Call to rank \d+ failed",
    r"Got completion from peer",
    _AFTER_LOGGED_ERROR.pattern,
    _BARE_SYSTEM_ERROR.pattern,
    r"NCCL timeout in",
    r"NCCL communicator was aborted",
    r"dump signal",
    r"retrieving ncclUniqueIds? from",
)
# Types that always mean a peer, and those in which torch passes on a backend's message.
_PEER_TYPES = (
    *("DistNetworkError", "DistStoreError"),
    *("PeerLostError", "PeerGarbledError", "FleetChangedError", "FleetLeftError"),
)
_BACKEND_TYPES = (
    *("", "RuntimeError", "DistError", "DistBackendError", "CheckpointException"),
    *("Error", "IoException", "runtime_error", "system_error"),  # of C++
)
# Types in which no backend reports a failure, whatever their message mentions.
SCRIPT_TYPES = (
    *("ValueError", "TypeError", "AssertionError", "KeyError", "IndexError", "AttributeError"),
    *("ImportError", "ModuleNotFoundError"),
)
_OWN_PORT = "server socket has failed to listen"
# A DataLoader's copy of its worker's error.  It is a RuntimeError if the type takes more arguments.
WORKER_ERROR = re.compile(r"Caught \w+ in (?:DataLoader worker process|pin memory thread)")

_WATCHDOG = re.compile(r"(?:\[PG [^\]]*\] )?Process group watchdog thread terminated with exc")
_MONITOR = re.compile(r"Terminating the process after attempting to dump debug info[^\n]*")
_NCCL2_ABORT = re.compile(r"Aborting process on rank \d+ due to (?:(?:timeout|error) - )?")
_NCCL2_CUDA = re.compile(r"\[TC\][^\n]*?CUDA error during \w+ event query: ")
_NCCL2_ASYNC = re.compile(
    r"\[TC\][^\n]*?(?:nccl hit async|Async) error on rank \d+: ([^\n]+?)"
    r"(?: \(reconfigurable mode\))?$",
    re.MULTILINE,
)
_TERMINATE = re.compile(r"terminate called after throwing an instance of '([^'\n]+)'\s+what\(\): +")
_TRACE = _any_of(
    r"Exception raised from",
    r"Fatal Python error",
    r"terminate called",
    r"\n\s*frame #\d",
    r"\n(?:\[rank\d+\]:)?\[[IWEF]\d{3,4} ",  # torch's next log line; it doesn't pad the month
)
_ADVICE = re.compile(
    r" (?:Including non-PyTorch|Process \d+ has|Of the allocated|when calling|For more information)"
)
_LINE_CHARACTERS_MAX = 300
_MESSAGE_CHARACTERS_MAX = 2000


def error_type(text: str) -> str:
    """The name of the error's type, without its module; empty if the text has none."""
    found = _TYPE.search(text)
    return found[1] if found else ""


@lru_cache(maxsize=16384)  # every decision of the coordinator looks at every rank's failure again
def classify(text: str) -> ErrorClass:
    """The class of an error, given as ``"TypeName: message"``."""
    name = error_type(text)
    if name in SCRIPT_TYPES:
        return ErrorClass.OTHER
    if _OUT_OF_MEMORY.search(text):
        return ErrorClass.OUT_OF_MEMORY
    if _DEVICE.search(text) or _DEVICE_IN_NCCL.search(text) or name == "AcceleratorError":
        return ErrorClass.DEVICE
    if name in _PEER_TYPES or (name in _BACKEND_TYPES and _PEER.search(text)):
        is_own = _OWN_PORT in text or WORKER_ERROR.search(text)
        return ErrorClass.OTHER if is_own else ErrorClass.PEER
    return ErrorClass.OTHER


def classify_exception(error: BaseException) -> ErrorClass:
    """:func:`classify` for an exception."""
    try:
        message = str(error)
    except Exception:  # a script's own __str__ may raise anything
        message = ""
    return classify(f"{type(error).__name__}: {message}")


def is_collective_timeout(text: str) -> bool:
    """Whether the backend gave up waiting for a collective."""
    return classify(text) is ErrorClass.PEER and bool(_TIMEOUT.search(text))


def is_hardware_error(text: str) -> bool:
    """Whether a CUDA error names the GPU or its driver, unlike one that a faulty kernel causes."""
    return bool(_HARDWARE.search(text))


def is_missing_gpu(text: str) -> bool:
    """Whether a hardware error is about a GPU's number, which may also be the script's mistake."""
    return bool(_MISSING_GPU.search(text))


def may_be_own_network(text: str) -> bool:
    """Whether NCCL gives this error both for a lost peer and for a failure of the rank's card."""
    return bool(_BARE_SYSTEM_ERROR.search(text))


def is_device_fault(text: str) -> bool:
    """Whether a hardware error is one that no driver, image or setting can cause."""
    return bool(_DEVICE_FAULT.search(text))


def gpu_error_line(text: str) -> str:
    """A CUDA or out-of-memory error in one line, the same whichever thread has noticed it."""
    found = _OUT_OF_MEMORY.search(text) or _DEVICE.search(text) or _DEVICE_IN_NCCL.search(text)
    line = text[found.start() if found else 0 :].partition("\n")[0]
    line = _ADVICE.split(line)[0].strip(". ")[:_LINE_CHARACTERS_MAX]
    line = line.replace("CUDA Error: ", "CUDA error: ")  # Transformer Engine's spelling
    if not line.startswith(("CUDA", "HIP")):
        memory = classify(text) is ErrorClass.OUT_OF_MEMORY
        line = f"{'CUDA out of memory' if memory else 'CUDA error'}: {line}"
    return line


def follows_logged_error(text: str) -> bool:
    """Whether an error only says that NCCL has failed, and :func:`logged_error` may say why."""
    return classify(text) is ErrorClass.PEER and bool(_AFTER_LOGGED_ERROR.search(text))


def logged_error(stderr: str) -> str:
    """The error of a communicator that nccl2 has logged; empty if there is none."""
    if found := _NCCL2_CUDA.search(stderr):
        return _error_text("c10::DistBackendError", stderr[found.end() :])
    results = _NCCL2_ASYNC.findall(stderr)
    return f"c10::DistBackendError: nccl hit async error: {results[-1]}" if results else ""


def abort_error(stderr: str) -> str:
    """The error for which a process aborted, from the end of its stderr; empty if it gave none."""
    if found := _WATCHDOG.search(stderr):  # the first one: the others follow from it
        name, rest = "c10::DistBackendError", stderr[found.start() :]
    elif found := _NCCL2_ABORT.search(stderr):  # it logs a CUDA error only before that line
        found = _NCCL2_CUDA.search(stderr, 0, found.start()) or found
        name, rest = "c10::DistBackendError", stderr[found.end() :]
    elif found := _MONITOR.search(stderr):
        name, rest = "c10::DistBackendError", found[0]
    elif uncaught := list(_TERMINATE.finditer(stderr)):
        name, rest = uncaught[-1][1], stderr[uncaught[-1].end() :]
    else:
        return ""
    return _error_text(name, rest)


def _error_text(name: str, rest: str) -> str:
    return f"{name}: {_TRACE.split(rest[:_MESSAGE_CHARACTERS_MAX])[0].strip()}"
