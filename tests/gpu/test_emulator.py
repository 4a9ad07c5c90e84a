"""The GPU emulator behaves as CUDA, NCCL and NVML are documented to.

The tests that are not marked ``emulated_only`` state what real GPUs do too.
"""

import ctypes
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import collectives_job
import gpu_controls
import pytest
import torch
from locations import GPU_SCRIPTS

MIB = 1 << 20
GLOBAL, THREAD_LOCAL, RELAXED = range(3)  # CUDA's capture modes
OUT_OF_MEMORY, CAPTURE_UNSUPPORTED, CAPTURE_INVALIDATED = 2, 900, 901  # CUDA's error codes


@pytest.fixture(autouse=True)
def idle_gpu():
    yield
    torch.cuda.synchronize()


@pytest.fixture(scope="module")
def cudart():
    """The CUDA runtime's C functions. A failed capture would leave torch's allocator unusable."""
    torch.cuda.init()
    library = ctypes.CDLL("libcuda.so.1" if gpu_controls.EMULATED else "libcudart.so.13")
    yield library
    library.cudaGetLastError()


# NCCL


@pytest.mark.parametrize("backend", gpu_controls.NCCL_BACKENDS)
def test_collectives_and_sends_give_the_results_computed_on_the_cpu(backend, tmp_path):
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    done = subprocess.run(
        [sys.executable, GPU_SCRIPTS / "collectives_job.py", backend, tmp_path],
        env={**os.environ, "TMPDIR": str(temporary), "EMULATED_GPU_DELAY_SEED": "1"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    for rank in range(collectives_job.WORLD):
        passed = (tmp_path / f"passed-{rank}").read_text().split()
        assert passed == [check.__name__ for check in collectives_job.CHECKS]
    assert not list(temporary.glob("*nccl*"))


@pytest.mark.emulated_only
def test_nccl_words_a_cuda_error_as_its_source_does():
    nccl, pointer = ctypes.CDLL("libcuda.so.1"), ctypes.c_void_p()
    nccl.ncclGetLastError.restype = ctypes.c_char_p
    with ThreadPoolExecutor(1) as pool:  # CUDA keeps the error for the calling thread
        result = pool.submit(nccl.ncclMemAlloc, ctypes.byref(pointer), ctypes.c_size_t(1 << 42))
    assert (result.result(), nccl.ncclGetLastError(None)) == (1, b"Cuda failure 'out of memory'")


# Streams


def test_kernels_run_after_the_launch_returns():
    ones = torch.ones(4, device="cuda")
    gpu_controls.busy(0.5)
    assert not torch.cuda.current_stream().query()
    assert ones.sum().item() == 4
    assert 0 in gpu_controls.contexts()


def read_on_a_side_stream(wait_for_write=True, wait_for_read=True):
    """Write 1, copy the value on a side stream, and write 2. Returns the copy."""
    main, side = torch.cuda.current_stream(), torch.cuda.Stream()
    value, copy = torch.zeros(2, device="cuda")
    torch.cuda.synchronize()
    value.fill_(1)
    if wait_for_write:
        side.wait_stream(main)
    with torch.cuda.stream(side):
        copy.copy_(value)
    if wait_for_read:
        main.wait_stream(side)
    value.fill_(2)
    torch.cuda.synchronize()
    return copy.item()


def results_with_delays(**waits):
    results = set()
    for seed in range(24):
        with gpu_controls.random_delays(seed, at_most_s=0.05):
            results.add(read_on_a_side_stream(**waits))
    return results


def test_random_delays_leave_a_correct_program_correct():
    assert results_with_delays() == {1}


@pytest.mark.emulated_only
@pytest.mark.parametrize(("missing", "wrong"), [("wait_for_write", 0), ("wait_for_read", 2)])
def test_random_delays_expose_a_missing_wait(missing, wrong):
    assert results_with_delays(**{missing: False}) == {1, wrong}


@pytest.mark.emulated_only  # on a real GPU the program's first synchronization ends the delay
def test_slow_side_streams_expose_a_missing_wait():
    with gpu_controls.slow_side_streams(0.5):
        assert read_on_a_side_stream(wait_for_read=False) == 2
        assert read_on_a_side_stream() == 1


@pytest.mark.parametrize(("pinned", "arrives"), [(True, 2), (False, 1)])
def test_only_a_pinned_source_is_read_when_the_stream_gets_to_the_copy(pinned, arrives):
    source, target = torch.ones(1, pin_memory=pinned), torch.zeros(1, device="cuda")
    with gpu_controls.held():
        target.copy_(source, non_blocking=True)
        source.fill_(2)
    assert target.item() == arrives


@pytest.mark.parametrize("kernels_between", [False, True])
def test_a_stream_keeps_the_copy_engine_while_its_next_copy_is_ready(kernels_between, monkeypatch):
    source = torch.zeros(16, 8 * MIB, dtype=torch.uint8, device="cuda")
    target = torch.empty(source.shape, dtype=torch.uint8, pin_memory=True)

    def enqueue_copies():
        side = torch.cuda.Stream()
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            for to, part in zip(target, source, strict=True):
                to.copy_(part, non_blocking=True)
                if kernels_between:
                    gpu_controls.busy(0)
        return side

    share = gpu_controls.waited_share(enqueue_copies, source.nbytes, monkeypatch)
    assert share < 0.5 if kernels_between else share > 0.9


def test_a_held_stream_stands_while_others_run():
    side = torch.cuda.Stream()
    value = torch.zeros(1, device="cuda").add_(1)
    torch.cuda.synchronize()
    with gpu_controls.held(side), torch.cuda.stream(side):
        value.add_(1)
        with torch.cuda.stream(torch.cuda.default_stream()):
            assert value.item() == 1
    side.synchronize()
    assert value.item() == 2


@pytest.mark.emulated_only
def test_synchronizations_are_counted_for_the_thread_that_makes_them():
    value, event = torch.ones(4, device="cuda"), torch.cuda.Event()
    pinned = torch.empty(4, pin_memory=True)

    def count(call):
        before = gpu_controls.synchronizations()
        call()
        return gpu_controls.synchronizations() - before

    assert count(lambda: pinned.copy_(value.long() // value.long(), non_blocking=True)) == 0
    assert count(event.record) == count(event.query) == 0
    assert count(event.synchronize) == count(torch.cuda.synchronize) == 1
    assert count(value[0].item) == count(value.nonzero) == 1
    assert count(value.cpu) >= 1
    with ThreadPoolExecutor(1) as other:
        assert count(lambda: other.submit(event.synchronize).result()) == 0


# CUDA graphs


def train(graphed):
    """The weights after five steps with dropout, of which the last three may be replays."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(0.5)).cuda()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1, capturable=True)

    def step():
        optimizer.zero_grad()
        model(torch.randn(8, 4, device="cuda")).square().mean().backward()
        optimizer.step()

    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        for _ in range(2 if graphed else 5):
            step()
    if graphed:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            step()
        for _ in range(3):
            graph.replay()
    torch.cuda.synchronize()
    return [parameter.detach().cpu() for parameter in model.parameters()]


@pytest.mark.filterwarnings("ignore:This instance was constructed with capturable=True")
def test_replays_of_a_training_step_equal_eager_steps():
    torch.testing.assert_close(train(graphed=True), train(graphed=False), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("capture_mode", "thread_mode", "same_thread", "permitted"),
    [
        (GLOBAL, GLOBAL, False, False),
        (GLOBAL, THREAD_LOCAL, False, True),
        (GLOBAL, RELAXED, False, True),
        (THREAD_LOCAL, GLOBAL, False, True),
        (THREAD_LOCAL, GLOBAL, True, False),
        (GLOBAL, THREAD_LOCAL, True, False),
        (GLOBAL, RELAXED, True, True),
        (RELAXED, GLOBAL, True, True),
    ],
)
def test_the_modes_decide_whether_an_event_query_invalidates_a_capture(
    cudart, capture_mode, thread_mode, same_thread, permitted
):
    event = torch.cuda.Event()
    event.record()
    event.synchronize()
    stream, graph = ctypes.c_void_p(torch.cuda.Stream().cuda_stream), ctypes.c_void_p()

    def query():
        exchange = ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode
        mode = ctypes.byref(ctypes.c_int(thread_mode))
        exchange(mode)
        try:
            return cudart.cudaEventQuery(ctypes.c_void_p(event.cuda_event))
        finally:
            exchange(mode)

    with ThreadPoolExecutor(1) as other:
        other.submit(torch.cuda.synchronize).result()  # the thread's first call binds the context
        assert cudart.cudaStreamBeginCapture(stream, capture_mode) == 0
        queried = query() if same_thread else other.submit(query).result()
        ended = cudart.cudaStreamEndCapture(stream, ctypes.byref(graph))
    cudart.cudaGetLastError()
    assert (queried, ended) == ((0, 0) if permitted else (CAPTURE_UNSUPPORTED, CAPTURE_INVALIDATED))


# Memory and NVML

ALLOCATE = """
import ctypes, sys
pointer, size = ctypes.c_void_p(), ctypes.c_size_t(int(sys.argv[1]))
print(ctypes.CDLL("libcuda.so.1").cudaMalloc(ctypes.byref(pointer), size), flush=True)
sys.stdin.read()
"""


@contextmanager
def allocating(size, **variables):
    """A process that allocates on GPU 0, and cudaMalloc's result. It is killed at the end."""
    with subprocess.Popen(
        [sys.executable, "-c", ALLOCATE, str(size)],
        env={**os.environ, "EMULATED_GPU_BYTES": str(100 * MIB), **variables},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            yield process.pid, int(process.stdout.readline())
        finally:
            process.kill()


class NvmlProcess(ctypes.Structure):
    _fields_ = (("pid", ctypes.c_uint), ("used", ctypes.c_uint64), ("instances", ctypes.c_uint * 2))


@contextmanager
def nvml_device(index):
    nvml, device = ctypes.CDLL("libnvidia-ml.so.1"), ctypes.c_void_p()
    assert nvml.nvmlInit_v2() == 0
    assert nvml.nvmlDeviceGetHandleByIndex_v2(index, ctypes.byref(device)) == 0
    yield nvml, device
    assert nvml.nvmlShutdown() == 0


def usage(index):
    """What NVML says of a GPU: the bytes in use, and those of each process."""
    memory, count, processes = (ctypes.c_uint64 * 3)(), ctypes.c_uint(8), (NvmlProcess * 8)()
    with nvml_device(index) as (nvml, device):
        assert nvml.nvmlDeviceGetMemoryInfo(device, memory) == 0
        listing = nvml.nvmlDeviceGetComputeRunningProcesses_v3
        assert listing(device, ctypes.byref(count), processes) == 0
    total, free, used = memory
    assert total == free + used
    return used, {process.pid: process.used for process in processes[: count.value]}


@pytest.mark.emulated_only
@pytest.mark.gpus(2, shared=False)
def test_nvml_reports_what_processes_allocate():
    with nvml_device(1) as (nvml, device):
        text = ctypes.create_string_buffer(96)
        assert nvml.nvmlDeviceGetUUID(device, text, len(text)) == 0
    uuid = text.value.decode()
    assert uuid == f"GPU-{torch.cuda.get_device_properties(1).uuid}"
    with allocating(60 * MIB, CUDA_VISIBLE_DEVICES=uuid) as (pid, result):
        assert result == 0
        assert usage(0) == (0, {})
        assert usage(1) == (60 * MIB, {pid: 60 * MIB})
    assert usage(1) == (0, {})


@pytest.mark.emulated_only
def test_a_dead_process_keeps_its_memory_for_the_release_time():
    with allocating(60 * MIB, EMULATED_GPU_RELEASE_S="4") as (dead, result):
        assert result == 0
    assert usage(0) == (60 * MIB, {dead: 60 * MIB})
    with allocating(60 * MIB) as (_, result):
        assert result == OUT_OF_MEMORY
    deadline = time.monotonic() + 30
    while usage(0) != (0, {}):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    with allocating(60 * MIB) as (_, result):
        assert result == 0


def test_an_allocation_that_is_too_large_raises_torchs_own_error():
    with pytest.raises(torch.OutOfMemoryError, match="Tried to allocate"):
        torch.empty(1 << 42, device="cuda")


@pytest.mark.emulated_only
def test_pinning_more_than_the_limit_is_refused(cudart, monkeypatch):
    monkeypatch.setenv("EMULATED_GPU_PIN_LIMIT_BYTES", str(MIB))
    memory = torch.empty(2 * MIB, dtype=torch.uint8)
    start = ctypes.c_void_p(memory.data_ptr())
    assert cudart.cudaHostRegister(start, ctypes.c_size_t(2 * MIB), 0) == OUT_OF_MEMORY
    assert cudart.cudaGetLastError() == OUT_OF_MEMORY
    assert not memory.is_pinned()
    assert cudart.cudaHostRegister(start, ctypes.c_size_t(MIB), 0) == 0
    assert memory.is_pinned()
    assert cudart.cudaHostUnregister(start) == 0
