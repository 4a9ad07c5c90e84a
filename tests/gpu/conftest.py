"""The GPU tier: every test in this folder is marked ``gpu``, and is skipped without CUDA.

If the machine has fewer GPUs than a test's marker ``gpus`` says, its ranks share one.
"""

import functools
import itertools
import os
from importlib.util import find_spec

import pytest
from launching import SHARE_GPU

EMULATED = "EMULATED_GPU_BUILD" in os.environ
# These files take about a minute or more. They start first, so that no worker is left with one.
LONG_FILES = (
    "test_megatron",
    "test_bridge",
    "test_gpu_diagnosis",
    "test_resume_torch",
    "test_gpu_accelerate_launch",
)
LONG_FILES += ("test_torchtitan", "test_resume_deepspeed", "test_resume_strategies")
LONG_FILES += ("test_gpu_failures", "test_gpu_idle_hangs", "test_gpu_survivors")
# One warm image serves all tests of frameworks. It has what their ranks would import on first use.
FRAMEWORKS = (
    *("transformers.trainer", "peft", "lightning", "omegaconf", "framework_caches"),
    *("transformers.models.gpt2.modeling_gpt2", "transformers.models.llama.modeling_llama"),
    "deepspeed.runtime.zero.muon.muon_optimizer",
    "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.compile.backend",
)
RUN_STATE = os.environ.get("EMULATED_GPU_STATE")

_test_numbers = itertools.count()


@functools.cache
def _has_cuda():
    if not EMULATED and not any(map(os.path.exists, ("/dev/nvidiactl", "/dev/dxg"))):
        return False
    import torch

    return torch.cuda.device_count() > 0


@pytest.fixture(scope="session")
def warm_frameworks(warm_imports):
    """``with warm_frameworks():`` processes begin with Transformers, Lightning and DeepSpeed."""
    return functools.partial(warm_imports, *FRAMEWORKS)


class _SkippedModule(pytest.File):
    """Stands in for a test module without importing it."""

    def collect(self):
        yield _SkippedTests.from_parent(self, name="all")


class _SkippedTests(pytest.Item):
    def runtest(self):
        pytest.skip("needs CUDA: run .ci/gpu")


def pytest_pycollect_makemodule(module_path, parent):
    if not _has_cuda():
        return _SkippedModule.from_parent(parent, path=module_path)
    return None


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.gpu)


def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: item.path.stem not in LONG_FILES)


@pytest.hookimpl(tryfirst=True)  # before any fixture starts a job
def pytest_runtest_setup(item):
    # Before NCCL's watchdog ends a rank, it would write a dump and wait for 15 s or more.
    os.environ.update(TORCH_NCCL_DUMP_ON_TIMEOUT="0", TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC="300")
    if RUN_STATE:  # the processes of each test have the emulated GPUs to themselves
        os.environ["EMULATED_GPU_STATE"] = f"{RUN_STATE}/{os.getpid()}-{next(_test_numbers)}"
        # torchrun and ftrain set this for most ranks. Each other value would need its own images.
        os.environ["OMP_NUM_THREADS"] = "1"
    if item.get_closest_marker("emulated_only") and not EMULATED:
        pytest.skip("needs a control that only the emulator has")
    for marker in item.iter_markers("needs"):
        if (missing := [n for n in marker.args if not find_spec(n)]) and not os.environ.get("CI"):
            pytest.skip(f"needs {', '.join(missing)}")
    os.environ.pop(SHARE_GPU, None)
    if needed := item.get_closest_marker("gpus"):
        import torch

        if torch.cuda.device_count() < needed.args[0]:
            if not needed.kwargs.get("shared", True):
                pytest.skip(f"needs {needed.args[0]} GPUs")
            os.environ[SHARE_GPU] = "1"
