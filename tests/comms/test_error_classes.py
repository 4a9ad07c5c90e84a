"""The classification of errors, on the messages of torch, gloo, NCCL and CUDA."""

from pathlib import Path

import pytest

from ftrain.comms.errors import FleetChangedError, RestoreCheckError
from ftrain.comms.protocol.error_classes import (
    ErrorClass,
    abort_error,
    classify,
    classify_exception,
    gpu_error_line,
    is_collective_timeout,
    is_hardware_error,
)

ADVICE = (
    "\nCUDA kernel errors might be asynchronously reported at some other API call, so the "
    "stacktrace below might be incorrect.\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1\n"
)
ILLEGAL = "CUDA error: an illegal memory access was encountered"
GLOO = "RuntimeError: [/pytorch/third_party/gloo/gloo/transport/tcp/"
TE = "RuntimeError: transformer_engine/common/gemm/cublaslt_gemm.cu:412 in function cublas_gemm: "
DIST = "torch.distributed."
BACKEND = f"{DIST}DistBackendError: "
WATCHDOG = (
    "[PG ID 0 PG GUID 0(default_pg) Rank 2] Process group watchdog thread terminated with "
    "exception: "
)
TIMEOUT = (
    "[Rank 2] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7, OpType=ALLREDUCE, "
    "NumelIn=1, NumelOut=1, Timeout(ms)=600000) ran for 600031 milliseconds before timing out."
)
OOM = (
    "CUDA out of memory. Tried to allocate 2.00 GiB. GPU 1 has a total capacity of 79.11 GiB of "
    "which 1.06 GiB is free."
)
RESULTS = {
    "cuda": (
        "unhandled cuda error (run with NCCL_DEBUG=INFO for details)",
        "ncclUnhandledCudaError: Call to CUDA function failed.",
    ),
    "system": (
        "unhandled system error (run with NCCL_DEBUG=INFO for details)",
        "ncclSystemError: System call (e.g. socket, malloc) or external library call failed or "
        "device error. ",
    ),
    "internal": ("internal error", "ncclInternalError: Internal check failed."),
    "usage": (
        "invalid usage (run with NCCL_DEBUG=WARN for details)",
        "ncclInvalidUsage: This usually reflects invalid usage of NCCL library.",
    ),
    "remote": (
        "remote process exited or there was a network error",
        "ncclRemoteError: A call failed possibly due to a network error or a remote process "
        "exiting prematurely.",
    ),
}


def nccl(result, last=""):
    short, long = RESULTS[result]
    place = "NCCL error in: /pytorch/torch/csrc/distributed/c10d/NCCLUtils.cpp:94"
    return f"{BACKEND}{place}, {short}, NCCL version 2.30.7\n{long}\nLast error:\n{last}"


PEER = [
    f"{GLOO}pair.cc:547] Connection closed by peer [10.0.0.2]:5",
    f"{GLOO}pair.cc:538] Read error [10.0.0.2]:5: Connection reset by peer",
    f"{GLOO}pair.cc:361] writev [10.0.0.2]:5: Broken pipe",
    f"{GLOO}unbound_buffer.cc:78] Timed out waiting 1800000ms for recv operation to complete",
    "RuntimeError: Gloo connectFullMesh failed with timed out connecting: SO_ERROR",
    "RuntimeError: Application timeout caused pair closure",
    "RuntimeError: [Rank 0]: Ranks 1 failed to pass monitoredBarrier in 2000 ms",
    f"{DIST}DistNetworkError: Failed to recv, got 0 bytes. Connection was likely closed.",
    f"{DIST}DistStoreError: Timed out after 601 seconds waiting for clients. 1/2 clients joined.",
    f"{BACKEND}[1] is setting up NCCL communicator and retrieving ncclUniqueId from [0] via c10d "
    "key-value store by key '0', but store->get('0') got error: wait timeout after 600000ms",
    f"{BACKEND}NCCL communicator was aborted on rank 0. ",
    f"{BACKEND}{TIMEOUT}",
    f"c10::DistBackendError: {WATCHDOG}{TIMEOUT}",
    "RuntimeError: NCCL communicator was aborted after a previous error",
    nccl("remote", "NET/IB: Got completion from peer 10.0.0.2<47> with status=12 opcode=0"),
    nccl("system", "socketStartConnect: Connect to 10.0.0.2<47> failed : Connection refused"),
    nccl("system"),
    "RuntimeError: NCCL operation timed out",
    f"{BACKEND}NCCL operation failed",
    "c10::DistBackendError: timeout watchdog detected operation error",
    "RuntimeError: Work timed out during finalize",
    f"RuntimeError: NCCL Async Error: {RESULTS['remote'][0]}",
    f"c10::DistBackendError: nccl hit async error: {RESULTS['system'][0]}",
    nccl("internal", "Socket recv failed while polling for opId=0x7f4774cc9620"),
    "ftrain.comms.errors.PeerLostError: no answer",
    "rank 0 (node 0) raised RuntimeError: Connection closed by peer",
]
KERNEL = [
    f"torch.AcceleratorError: {ILLEGAL}{ADVICE}",
    f"RuntimeError: CUDA error: device-side assert triggered{ADVICE}",
    "torch.AcceleratorError: CUDA error: unspecified launch failure",
    "RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasGemmEx(handle)`",
    "RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED",
    "RuntimeError: CUDA driver error: an illegal memory access was encountered",
    "RuntimeError: Triton Error [CUDA]: an illegal memory access was encountered",
    "RuntimeError: merge_sort: failed to synchronize: cudaErrorAssert: device-side assert",
    "RuntimeError: NCCL Error 1: unhandled cuda error (run with NCCL_DEBUG=INFO for details)",
    f"c10::DistBackendError: {WATCHDOG}{ILLEGAL}{ADVICE}",
    f"{BACKEND}NCCL communicator was aborted on rank 0. Original reason for failure was: {ILLEGAL}",
    nccl("cuda", "Cuda failure 700 'an illegal memory access was encountered'"),
    nccl("cuda"),
    f"{TE}CUDA Error: an illegal memory access was encountered",
    f"{TE}CUDA Error: unspecified launch failure",
    f"{TE}cuBLAS Error: the function failed to launch on the GPU",
    f"{TE}cuBLAS Error: an internal operation failed",
    f"{TE}cuDNN Error: CUDNN_STATUS_EXECUTION_FAILED. For more information, enable logging",
    f"{TE}cuDNN Error: execute(handle) failed with code: CUDNN_STATUS_EXECUTION_FAILED_CUDART",
]
HARDWARE = [
    "torch.AcceleratorError: CUDA error: uncorrectable ECC error encountered",
    "RuntimeError: CUDA error: uncorrectable NVLink error detected during the execution",
    "RuntimeError: CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error",
    "RuntimeError: Xid 79, GPU has fallen off the bus.",
    "pynvml.NVMLError_GpuIsLost: GPU is lost",
    "pynvml.NVMLError_ResetRequired: GPU requires restart",
    "RuntimeError: CUDA unknown error - this may be due to an incorrectly set up environment",
    "RuntimeError: CUDA error: CUDA-capable device(s) is/are busy or unavailable",
    "RuntimeError: No CUDA GPUs are available",
    nccl("cuda", "Cuda failure 999 'unknown error'"),
    nccl("cuda", "Cuda failure 'unknown error'"),
    nccl("system", "nvmlDeviceGetHandleByIndex(3) failed: Unknown Error"),
    "torch.AcceleratorError: CUDA error: invalid device ordinal",
    "RuntimeError: Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions "
    "before calling NumCudaDevices() that might have already set an error? Error 101: invalid "
    "device ordinal",
    f"{TE}CUDA Error: uncorrectable ECC error encountered",
    f"{TE}CUDA Error: unknown error",
]
OUT_OF_MEMORY = [
    f"torch.OutOfMemoryError: {OOM} Including non-PyTorch memory, this process has 78 GiB in use.",
    "torch.AcceleratorError: CUDA error: out of memory",
    "RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
    "RuntimeError: Triton Error [CUDA]: out of memory",
    nccl("cuda", "Cuda failure 2 'out of memory'"),
    nccl("cuda", "Failed to CUDA calloc 6291456 bytes"),
    f"{TE}CUDA Error: out of memory",
    f"{TE}cuBLAS Error: the resource allocation failed",
    f"{TE}cuDNN Error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
]
OTHER = [
    "ValueError: the backend must be nccl or gloo",
    "ValueError: Default process group has not been initialized",
    "AssertionError: expected CUDA error: none",
    "RuntimeError: Distributed package doesn't have NCCL built in",
    "RuntimeError: ProcessGroupGloo::allreduce: unsupported device type meta",
    "RuntimeError: [enforce fail at gloo/transport/tcp/device.cc:84] Unable to find address: eth0",
    "RuntimeError: DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes.",
    "ConnectionResetError: [Errno 104] Connection reset by peer",
    "urllib3.exceptions.ProtocolError: ('Connection broken', 'Connection reset by peer')",
    f"{DIST}DistNetworkError: The server socket has failed to listen on any local network address.",
    nccl("usage", "Duplicate GPU detected : rank 0 and rank 1 both on CUDA device 1a000"),
    nccl("usage", "Multiple Ranks are using the same GPU/Partition."),
    nccl("system", "Error while creating shared memory segment /dev/shm/nccl-x (size 9637888)"),
    f"RuntimeError: NCCL split failed: {RESULTS['system'][0]} \nNCCL Last Error: /dev/shm is full",
    f"{TE}cuBLAS Error: the requested functionality is not supported",
    f"{TE}cuBLAS Error: an unsupported value or parameter was passed to the function",
    f"{TE}cuDNN Error: CUDNN_STATUS_BAD_PARAM",
    "SIGKILL",
    "",
]
TABLE = {
    ErrorClass.PEER: PEER,
    ErrorClass.DEVICE: KERNEL + HARDWARE,
    ErrorClass.OUT_OF_MEMORY: OUT_OF_MEMORY,
    ErrorClass.OTHER: OTHER,
}


@pytest.mark.parametrize("expected", TABLE)
def test_messages(expected):
    assert [text for text in TABLE[expected] if classify(text) is not expected] == []


def test_a_gpu_error_keeps_its_meaning_in_one_line():
    for text in (*KERNEL, *HARDWARE, *OUT_OF_MEMORY):
        line = gpu_error_line(text)
        assert line.startswith("CUDA"), text
        assert "\n" not in line
        assert classify(line) is classify(text)
        assert is_hardware_error(line) == (text in HARDWARE), text
    assert {gpu_error_line(text) for text in KERNEL if ILLEGAL.lower() in text.lower()} == {ILLEGAL}
    assert gpu_error_line(OUT_OF_MEMORY[0]) == OOM.rstrip(".")


def test_exceptions():
    class UnprintableError(Exception):
        def __str__(self):
            raise TypeError

    assert classify_exception(RuntimeError(ILLEGAL)) is ErrorClass.DEVICE
    assert classify_exception(FleetChangedError("undone")) is ErrorClass.PEER
    assert classify_exception(RestoreCheckError("weight differs")) is ErrorClass.OTHER
    assert classify_exception(UnprintableError()) is ErrorClass.OTHER


def test_the_error_behind_an_abort():
    trace = "\nException raised from run at Watchdog.cpp:1 (most recent call first):\nframe #0: x\n"
    terminate = "terminate called after throwing an instance of '{}'\n  what():  {}\n"
    stacks = "Fatal Python error: Aborted\n\nThread 0x1 (most recent call first):\n"
    logged = f"[rank2]:[E1226 ProcessGroupNCCL.cpp:2057] {WATCHDOG}{TIMEOUT}{trace}"
    aborted = terminate.format("c10::DistBackendError", WATCHDOG + TIMEOUT + trace)
    assert abort_error(logged + aborted + stacks) == f"c10::DistBackendError: {WATCHDOG}{TIMEOUT}"
    in_destructor = terminate.format("c10::AcceleratorError", ILLEGAL) + stacks
    assert abort_error(f"step 1\n{in_destructor}") == f"c10::AcceleratorError: {ILLEGAL}"
    assert abort_error(f"retrying after {ILLEGAL}\n{stacks}") == ""
    monitor = "[F1226] Terminating the process after attempting to dump debug info, due to {}.\n"
    assert classify(abort_error(monitor.format("collective timeout"))) is ErrorClass.PEER
    assert classify(abort_error(monitor.format("watchdog hang"))) is ErrorClass.OTHER


@pytest.mark.parametrize("version", ["2.14", "2.16"])
def test_the_recorded_aborts_of_both_nccl_backends(version):
    """The logs are a rank's stderr on an emulated GPU, with fewer stack frames."""
    logs = Path(__file__).with_name("nccl_logs")
    timeout, fault = (
        abort_error((logs / f"{name}-{version}.log").read_text()) for name in ("timeout", "fault")
    )
    assert classify(timeout) is ErrorClass.PEER
    assert is_collective_timeout(timeout)
    assert "\n" not in timeout
    assert classify(fault) is ErrorClass.DEVICE
    assert not is_collective_timeout(fault)
    assert gpu_error_line(fault) == ILLEGAL


@pytest.mark.parametrize("date", ["109", "1229"])
def test_an_aborts_error_ends_before_the_next_log_line_in_any_month(date):
    log = f"[rank1]:[E{date} 13:42:13.220155252 ProcessGroupNCCL.cpp:720] [TC][rank=1][name=0] "
    error = f"nccl hit async error: {RESULTS['system'][0]}"
    stderr = f"{log}Aborting process on rank 1 due to error - {error}\n{log}Waiting 15000ms\n"
    assert abort_error(stderr) == f"c10::DistBackendError: {error}"
