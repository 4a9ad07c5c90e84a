"""The private interfaces of torch and DeepSpeed that ftrain uses, and the check that they exist.

Any release may rename them.  Code that uses a new one adds it here, which a test enforces.  An
interface is written in one of two ways:

- ``module:a.b`` is an attribute.
- ``module:Class#name`` is an attribute of instances, or a key.  It is taken to exist if the class's
  code mentions it, so no instance is needed.  ``module:#name`` is the value of a module's constant.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from ftrain.comms.errors import UsageError

TESTED = {"torch": "2.13 and 2.14", "torchdata": "0.11", "deepspeed": "0.20"}


@dataclass(frozen=True, slots=True)
class Feature:
    """Something that ftrain does with the help of private interfaces."""

    name: str
    interfaces: tuple[str, ...]
    without: str = ""  # what is lost if it is switched off; empty: it can't be
    if_imported: bool = False  # an interface matters only if the script has imported its module

    @property
    def package(self) -> str:
        """The library that has the interfaces."""
        return self.interfaces[0].partition(":")[0].partition(".")[0]


def _each(prefix: str, names: str) -> tuple[str, ...]:
    return tuple(prefix + name for name in names.split())


_DDP = "torch.nn.parallel:DistributedDataParallel"
_JOIN = "torch.distributed.algorithms.join"
_ENGINE = "deepspeed.runtime.engine:DeepSpeedEngine"
_ZERO = "deepspeed.runtime.zero.stage_1_and_2:DeepSpeedZeroOptimizer"
_BF16 = "deepspeed.runtime.bf16_optimizer:BF16_Optimizer"
_C10D = "torch.distributed.distributed_c10d"
_CALLBACKS = "torch.autograd:Variable._execution_engine.queue_callback"
_SEQUENCE = "torch.distributed:ProcessGroup._get_sequence_number_for_group"
_CODECACHE = "torch._inductor.codecache"
_END_COALESCING = "torch.distributed:ProcessGroup._end_coalescing"

SESSION = Feature(
    "Session",
    (
        *_each("torch:", "Tensor._version UntypedStorage._cdata nn.Module._save_to_state_dict"),
        *_each("torch.nn:Module#", "_modules _parameters _buffers _non_persistent_buffers_set"),
        "torch.nn:Module#_state_dict_hooks",
        *_each("torch.optim:Optimizer#", "hooked _optimizer_step_pre_hooks"),
        "torch.optim:Optimizer#_optimizer_state_dict_post_hooks",
        *_each("torch.optim.lr_scheduler:LRScheduler#", "_step_count _last_lr"),
        *_each("torch.amp:GradScaler#", "_scale _growth_tracker"),
        f"{_JOIN}:Join._get_num_nonjoined_procs",
        *_each(f"{_JOIN}:Join#", "_enable _device _process_group _throw_on_early_termination"),
        f"{_JOIN}:Joinable#_join_config",
    ),
)
DDP = Feature("DistributedDataParallel", (f"{_DDP}#_comm_hooks",))
DTENSOR = Feature(
    "FSDP2 and DTensor",
    _each(
        "torch.distributed.tensor",
        "._utils:compute_local_shape_and_global_offset :DTensor#_local_tensor "
        ".placement_types:_StridedShard",
    ),
)
DATA_LOADER = Feature(
    "resuming a DataLoader",
    (
        *_each("torch.utils.data:", "DataLoader._get_iterator DataLoader#_iterator"),
        "torch.utils.data:_DatasetKind.create_fetcher",
        "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter#_worker_init_fn",
        "torch.utils.data._utils.worker:_generate_state",
    ),
)
STATEFUL_LOADER = Feature(
    "resuming a StatefulDataLoader",
    ("torchdata.stateful_dataloader:StatefulDataLoader#_initial_iter_for_state_dict",),
    if_imported=True,
)
REPLICA_GROUPS = Feature("replica groups", (_CALLBACKS,))
DCP_READER = Feature("FtrainReader", ("torch.distributed.checkpoint._traverse:set_element",))
DCP_FILES = Feature(
    "DCP export and import",
    _each("torch.distributed.checkpoint.", "filesystem:_StorageInfo metadata:_MEM_FORMAT_ENCODING"),
)
TORCH_FILE = Feature(
    "export to a torch file",
    ("torch._subclasses.fake_tensor:FakeTensorMode", "torch._C:PyTorchFileWriter"),
)
NUMA_BINDING = Feature(
    "--numa-binding", ("torch.numa.binding:_get_validated_logical_cpus_to_bind_to",)
)
DEEPSPEED_SESSION = Feature(
    "a Session with DeepSpeed",
    (
        f"{_ENGINE}._take_model_step",
        *_each(f"{_ENGINE}#", "_config _global_grad_norm _step_applied"),
        f"{_ENGINE}#_is_gradient_accumulation_boundary",
        *(f"{kind}._lazy_init_hp_params_optimizer_state" for kind in (_ZERO, _BF16)),
        *(f"{kind}#_hp_optimizer_states_linked" for kind in (_ZERO, _BF16)),
        f"{_ZERO}#_hp_mapping",
    ),
)
DEEPSPEED_SAVES = Feature(
    "DeepSpeed's checkpoint engine", _each(f"{_ENGINE}.", "_take_model_step _copy_recovery_script")
)
DEEPSPEED_PEERS = Feature(
    "saving from DeepSpeed", ("torch.distributed.distributed_c10d:_get_default_store",)
)

DDP_BUCKETS = Feature(
    "restoring DDP's buckets",
    (
        *_each(f"{_DDP}.", "_ddp_init_helper _build_params_for_reducer _get_ddp_logging_data"),
        *_each(f"{_DDP}.", "_build_debug_param_to_name_mapping _register_builtin_comm_hook"),
        *_each("torch.distributed:Reducer.", "_rebuild_buckets _push_all_rebuilt_params"),
        *_each("torch.distributed:Reducer.", "_remove_autograd_hooks _set_static_graph"),
        "torch._C:_distributed_c10d.BuiltinCommHookType",
    ),
    "with three or more ranks, the first step after a restart may differ in its last bits",
)
WRAPPER_NAMES = Feature(
    "recognizing module wrappers",
    (
        "torch._dynamo.eval_frame:OptimizedModule#_orig_mod",
        "torch.nn:Module#_compiled_call_impl",
        "torch.distributed.fsdp._common_utils:#_fsdp_wrapped_module",
        "torch.distributed.algorithms._checkpoint.checkpoint_wrapper:#_checkpoint_wrapped_module",
    ),
    "saved and exported names may keep a wrapper's prefix, so resume with the same wrappers",
    if_imported=True,
)
OPTIMIZER_SIZE = Feature(
    "predicting the optimizer state's size",
    _each("torch.optim.optimizer:_global_optimizer_", "pre_hooks post_hooks"),
    "a lack of snapshot memory is noticed only after the first step",
)
COLLECTIVE_COUNT = Feature(
    "counting collectives",
    ("torch.distributed.distributed_c10d:_get_default_group", _SEQUENCE, _END_COALESCING),
    "a rank that skips a collective is not detected, and its snapshots are trusted",
)
BACKWARD_FRAME = Feature(
    "recognizing a wait in backward",
    ("torch.autograd.graph:_engine_run_backward",),
    "a hang may be detected late, or blamed on a rank that only waits",
)
DIAGNOSIS = Feature(
    "diagnosis",
    (
        *_each("torch._C:", "_current_graph_task_id _dispatch_keyset_full_after"),
        *_each("torch._C:_dynamo.eval_frame.", "_FrameAction _FrameExecStrategy"),
        "torch._C:_dynamo.eval_frame.set_code_exec_strategy",
        *_each("torch.distributed:", "ProcessGroup._get_backend ProcessGroup.unbox Work.unbox"),
        *_each("torch:ops.c10d.", "allreduce_.default._handle.redispatch_boxed"),
        *_each("torch:ops.c10d.", "allreduce_coalesced_ allgather_ _allgather_base_"),
        *_each("torch:ops.c10d.", "allgather_coalesced_ allgather_into_tensor_coalesced_"),
        *_each("torch:ops.c10d.", "reduce_scatter_ _reduce_scatter_base_ broadcast_ reduce_"),
        *_each("torch:ops.c10d.", "reduce_scatter_tensor_coalesced_ gather_ scatter_ barrier"),
        *_each("torch:ops.c10d.", "alltoall_ alltoall_base_ send recv_ recv_any_source_"),
        "torch:ops.c10d.monitored_barrier_",
        *_each("torch:", "ops._c10d_functional.wait_tensor library.Library._destroy"),
        _CALLBACKS,
        "torch.distributed:ProcessGroup._start_coalescing",
        _END_COALESCING,
    ),
    "slow ranks and hangs across nodes are not diagnosed",
)
IN_PLACE = Feature(
    "recovery.in_place",
    (
        *DIAGNOSIS.interfaces,
        *_each(f"{_C10D}:", "_new_process_group_helper _store_based_barrier"),
        *_each(f"{_C10D}:", "_get_default_group _tensor_to_object _world"),
        *_each("torch.distributed:ProcessGroup.", "_register_backend _set_default_backend"),
        *_each("torch._C:_distributed_c10d.", "FakeProcessGroup._create_internal"),
        "torch._C:_distributed_c10d._create_work_from_future",
        "torch.distributed.utils:_sync_params_and_buffers",
        *_each("torch.serialization:", "_open_zipfile_writer _save"),
    ),
    "all ranks restart after a failure",
)
SPIKE_VALUES = Feature(
    "reading the unscaled loss and the gradient norm",
    (
        *_each("torch._C:_functions.MulBackward0.", "_saved_other _raw_saved_other"),
        "torch.nn.utils.clip_grad:_clip_grads_with_norm_",
    ),
    "spikes are found only in the loss given to session.log",
)
WORKER_SIGNALS = Feature(
    "protecting DataLoader workers from stop signals",
    ("torch.utils.data._utils.signal_handling:_set_worker_signal_handlers",),
    "a signal to all processes ends the workers of loaders that the Session was not given",
)
DYNAMIC_SHAPES = Feature(
    "saving torch.compile's dynamic sizes",
    (
        *_each("torch._dynamo.pgo:", "update_automatic_dynamic FrameStateSizeEntry InferStride"),
        *_each("torch._dynamo.pgo:", "auto_dynamic auto_unset"),
        *_each("torch._dynamo.output_graph:OutputGraph#", "root_tx compile_id dynamo_compile_id"),
    ),
    "after a restart, a function whose input sizes vary may get kernels that round differently",
    if_imported=True,
)
COMPILE_CACHES = Feature(
    "sharing torch.compile's caches",
    (
        *_each(f"{_CODECACHE}:GuardedCache.", "iterate_over_candidates _get_tmp_dir_for_key"),
        *_each(f"{_CODECACHE}:", "CppCodeCache._load_library sha256_hash cache_dir"),
        *_each(f"{_CODECACHE}:CppBuilder", ".build .get_target_file_path #_output"),
        "torch._inductor.cpu_vec_isa:VecISA._probe_load",
        "torch._inductor.remote_cache:LocalCacheBackend._get",
        "torch._inductor.runtime.autotune_cache:AutotuneCacheArtifact.encode",
        "torch.compiler._cache:CacheArtifactManager.record_artifact",
    ),
    "a spare compiles anew, and a kill can leave a damaged library in Inductor's cache",
)
SKIP_INIT = Feature(
    "skipping the initialization of weights",
    (
        *_each("torch._C:", "_len_torch_function_stack _len_torch_dispatch_stack _is_cow_tensor"),
        *_each("torch._C:", "_pop_torch_function_stack _push_on_torch_function_stack"),
        *_each("torch._C:", "_get_function_stack_at _DisableTorchDispatch DisableTorchFunction"),
        *_each("torch:", "_lazy_clone _has_compatible_shallow_copy_type"),
        *_each("torch._C:", "_get_tracing_state _set_tracing_state _DisableFuncTorch"),
        "torch._C:_are_functorch_transforms_active",
        *_each("torch:", "nn.init._no_grad_trunc_normal_ nn.Module._call_impl"),
        "torch.distributed:_broadcast_coalesced",
        "torch.autograd.profiler:_is_profiler_enabled",
        "torch._dynamo.eval_frame:_callback_from_stance",
    ),
    "a restart initializes the weights that it then restores",
)

FEATURES = tuple(value for value in tuple(globals().values()) if isinstance(value, Feature))


@functools.cache
def missing(feature: Feature) -> tuple[str, ...]:
    """The feature's interfaces that the installed version lacks."""
    return tuple(
        interface.replace(":#", ".").replace(":", ".").replace("#", ".")
        for interface in feature.interfaces
        if not (feature.if_imported and interface.partition(":")[0] not in sys.modules)
        and not _exists(interface)
    )


def problem(feature: Feature) -> str:
    """What is missing and what follows from that, as a message; empty if nothing is missing."""
    if not (names := missing(feature)):
        return ""
    package = feature.package
    version = getattr(sys.modules.get(package), "__version__", "of an unknown version")
    lack = f"{package} {version} has no {', '.join(names)}"
    advice = f"ftrain is tested with {package} {TESTED[package]}"
    if feature.without:
        return f"{lack}, so {feature.name} is off: {feature.without} ({advice})"
    return f"{lack}, which ftrain needs for {feature.name}: install another version ({advice})"


def check(features: Iterable[Feature], warn: Callable[[str], None] | None = None) -> None:
    """Warn of each feature that is switched off; raise :class:`UsageError` for one that can't be.

    Without ``warn``, every missing interface is an error.
    """
    for feature in features:
        if text := problem(feature):
            if warn is None or not feature.without:
                raise UsageError(text)
            warn(text)


def survey(packages: Iterable[str]) -> dict[Feature, str]:
    """The :func:`problem` of every feature of these packages.  Imports much, and takes seconds."""
    features = [feature for feature in FEATURES if feature.package in packages]
    for feature in features:
        for interface in feature.interfaces:
            _exists(interface)  # imports its module
    return {feature: problem(feature) for feature in features}


def _exists(interface: str) -> bool:
    module, _, rest = interface.partition(":")
    path, _, mentioned = rest.partition("#")
    try:
        found: Any = importlib.import_module(module)
        for name in filter(None, path.split(".")):
            found = getattr(found, name)
    except (ImportError, AttributeError):
        return False
    if isinstance(found, ModuleType) and mentioned:
        return mentioned in (value for value in vars(found).values() if isinstance(value, str))
    return not mentioned or _mentions(found, mentioned)


def _mentions(kind: type, name: str) -> bool:
    for base in kind.__mro__:
        for method in filter(inspect.isfunction, vars(base).values()):
            code = getattr(inspect.unwrap(method), "__code__", method.__code__)
            if name in code.co_names or name in code.co_consts:
                return True
    return False
