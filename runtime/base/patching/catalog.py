"""The features of a rank: what each changes in the process, and which private interfaces it uses.

docs/reference/patches.md is generated from this list.  A change that a plain script gets under
``preset=watch`` or ``preset=core`` also needs a row in docs/preset_changes.toml.

torch and DeepSpeed may rename any private interface.  Code that uses a new one adds it here, which
a test enforces, in one of two ways:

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

TESTED = {"torch": "2.13, 2.14 and 2.16", "torchdata": "0.11", "deepspeed": "0.20"}


@dataclass(frozen=True, slots=True)
class Feature:
    """Something that ftrain does in a rank.  One with a ``key`` is optional: it runs no collective,
    and a resume is correct without it.  See switches.py."""

    name: str
    interfaces: tuple[str, ...] = ()
    without: str = ""  # what is lost if it is off; empty: a missing interface is an error
    if_imported: bool = False  # an interface matters only if the script has imported its module
    key: str = ""  # its name in launch.disabled_features
    changes: str = ""  # what it replaces or hooks, and why, in Markdown

    @property
    def package(self) -> str:
        """The library that has the interfaces."""
        return "".join(self.interfaces[:1]).partition(":")[0].partition(".")[0]


def _each(prefix: str, names: str) -> tuple[str, ...]:
    return tuple(prefix + name for name in names.split())


_DDP = "torch.nn.parallel:DistributedDataParallel"
_FLAT = "torch.distributed.fsdp._flat_param:FlatParamHandle"
_FULLY_SHARD = "torch.distributed.fsdp._fully_shard"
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
        *_each("torch.nn:Module#", "_state_dict_hooks _forward_hooks _forward_pre_hooks"),
        *_each("torch.nn:Module#", "_backward_hooks _backward_pre_hooks"),
        *_each("torch.optim:Optimizer#", "hooked _optimizer_step_pre_hooks"),
        "torch.optim:Optimizer#_optimizer_state_dict_post_hooks",
        *_each("torch.optim.lr_scheduler:LRScheduler#", "_step_count _last_lr"),
        "torch.optim.lr_scheduler:SequentialLR#_schedulers",
        *_each("torch.amp:GradScaler#", "_scale _growth_tracker _per_optimizer_states"),
        "torch.utils._python_dispatch:TorchDispatchMode.ignore_compile_internals",
        "torch._ops:OpOverload#_schema",
        f"{_JOIN}:Join._get_num_nonjoined_procs",
        *_each(f"{_JOIN}:Join#", "_enable _device _process_group _throw_on_early_termination"),
        f"{_JOIN}:Joinable#_join_config",
    ),
    changes="Step hooks on all optimizers, the step methods of a framework's optimizer, and the "
    "given GradScaler's `step` and `update`, to count updates and wait for the snapshot. "
    "`Join.__enter__`, `notify_join_context` and "
    "`_get_num_nonjoined_procs`, to notice uneven steps. The script's handlers of stop signals, to "
    "tell a stop from the end of the run. In a skipped step of a loop without `data=`: the "
    "optimizers' `step`, a dispatch mode that drops writes to the state, and a forward pre-hook on "
    "the models. Without torchrun or a launcher, handlers for `SIGTERM`, `SIGINT` and `SIGUSR1`",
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
FSDP1 = Feature(
    "FSDP version 1",
    (
        "torch.distributed.fsdp:FullyShardedDataParallel#_handle",
        *_each(f"{_FLAT}#", "_use_orig_params _local_shard flat_param world_size"),
        *_each(f"{_FLAT}.", "_use_sharded_views _writeback_orig_params"),
        "torch:Tensor._base",
        *_each(f"{_FLAT}.", "reshard uses_sharded_strategy"),
        *_each("torch.nn:Module#_state_dict_", "pre_hooks hooks"),
        *_each("torch.nn:Module#_load_state_dict_", "pre_hooks post_hooks"),
    ),
)
DATA_LOADER = Feature(
    "resuming a DataLoader",
    (
        *_each("torch.utils.data:", "DataLoader._get_iterator DataLoader#_iterator"),
        "torch.utils.data:_DatasetKind.create_fetcher",
        "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter#_worker_init_fn",
        "torch.utils.data.dataloader:_SingleProcessDataLoaderIter#_dataset_fetcher",
        "torch.utils.data._utils.worker:_generate_state",
        "torch._utils:ExceptionWrapper.reraise",
    ),
    changes="In the given loader's workers, `_DatasetKind.create_fetcher`, to save and restore "
    "their generators. A map-style loader's `_get_iterator` and its fetcher's `fetch`, to name a "
    "sample that raises",
)
STATEFUL_LOADER = Feature(
    "resuming a StatefulDataLoader",
    ("torchdata.stateful_dataloader:StatefulDataLoader#_initial_iter_for_state_dict",),
    if_imported=True,
)
REPLICA_GROUPS = Feature(
    "replica groups",
    (_CALLBACKS,),
    changes="Gradient hooks on all parameters and a DDP communication hook, to average gradients "
    "between groups. An attached trainer's saving and logging functions, so that one group writes. "
    "Sockets, and the threads `ftrain-fleet`, `ftrain-fleet-step`, `ftrain-accept`, "
    "`ftrain-connect`, `ftrain-ring`, `ftrain-ring-in`, `ftrain-ring-out`, `ftrain-probe`, "
    "`ftrain-heal`, `ftrain-fetch`, `ftrain-diloco` and `ftrain-rounds`, with unnamed helpers",
)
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
    changes="The given engine's `_take_model_step` and its optimizer's `step`, to count updates "
    "and wait for the snapshot. In a skipped step, its `forward`, `backward` and `step`",
)
DEEPSPEED_SAVES = Feature(
    "DeepSpeed's checkpoint engine",
    _each(f"{_ENGINE}.", "_take_model_step _copy_recovery_script"),
    changes="After `use()`: `create_checkpoint_engine`, and the engine's `load_checkpoint`, "
    "`_take_model_step` and `_copy_recovery_script`, to save and choose checkpoints. The threads "
    "`ftrain-copy` and `ftrain-write`, and a step hook on all optimizers that waits for the copy",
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
    changes="A restore replaces DDP's `reducer` and its autograd hooks, to keep the order of the "
    "buckets. The communication hook is registered again",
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
FSDP2_GRADIENTS = Feature(
    "saving FSDP2's unreduced gradients",
    (
        f"{_FULLY_SHARD}._fully_shard:FSDPModule._get_fsdp_state",
        f"{_FULLY_SHARD}._fsdp_param_group:FSDPParamGroup#fsdp_params",
        *_each(f"{_FULLY_SHARD}._fsdp_param:FSDPParam#", "sharded_param _unsharded_param"),
    ),
    "a restart loses what an optimizer accumulates without gradient sync while another one steps",
    if_imported=True,
    changes="After a restore of such gradients, a hook on the module until its first forward pass",
)
COLLECTIVE_COUNT = Feature(
    "counting collectives",
    (
        *("torch.distributed.distributed_c10d:_get_default_group", _SEQUENCE, _END_COALESCING),
        *_each("threading:", "_active _MainThread _DummyThread"),
    ),
    "a rank that skips a collective is not detected, and its snapshots are trusted",
    changes="The collectives, sends and receives of `ProcessGroup`, and its `_end_coalescing`, to "
    "leave out transfers and the calls of the script's threads: a snapshot is kept only if all "
    "ranks have made the same collectives",
)
OWN_SAVES = Feature(
    "protecting a script's own checkpoints",
    _each("torch.serialization:", "_open_zipfile_writer _open_file_like"),
    "a kill during torch.save may destroy the file that it overwrites",
    changes="`_open_zipfile_writer` and `_open_file_like`: with `--resume-from`, to make "
    "`torch.save` atomic; and while `step_counter` counts, to keep a script that has started over "
    "from overwriting its checkpoint",
)
PROFILER_LABELS = Feature(
    "labels for the profiler",
    ("torch.autograd.profiler:_is_profiler_enabled",),
    "a profile does not name ftrain's work",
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
        *_each("torch.distributed:", "ProcessGroup._start_coalescing _broadcast_coalesced"),
        _END_COALESCING,
    ),
    "slow ranks and hangs across nodes are not diagnosed",
    key="diagnosis",
    changes="With several ranks, from the process group's creation: kernels on the `c10d` "
    "operators for sends and receives, `ProcessGroup._start_coalescing` and `_end_coalescing`, to "
    "record transfers. In timed steps "
    "also kernels on the other `c10d` operators and `wait_tensor`, `Work.wait`, `get_future`, "
    "`_broadcast_coalesced` and `Stream.wait_event`; in a step with transfers, `Work.wait` and "
    "`get_future`. On a GPU, "
    "`torch.autograd._engine_run_backward`, to mark where backward begins. `capture_begin` and "
    "`capture_end` of CUDA graphs, to notice collectives in them. Two `ftrain_diagnosis` "
    "operators measure the cost. Threads follow the GPU and sample the main thread's stack. Until "
    "there is a Session, `_is_barrier_after_init` and `_update_default_pg` in `distributed_c10d`, "
    "to notice the process group",
)
SCRIPT_DIAGNOSIS = Feature(
    "diagnosis without a Session",
    (
        *_each(f"{_C10D}:", "_is_barrier_after_init _update_default_pg"),
        "torch.distributed.fsdp._common_utils:#_fsdp_flattened",
    ),
    "slow and hung ranks are named only once the script has a Session",
)
FLIGHT_RECORDER = Feature(
    "reading torch's flight recorder",
    (
        "torch._C:_distributed_c10d._dump_fr_trace_json",
        "torch._C:_distributed_c10d.Backend._get_sequence_number_for_group",
        "torch._C:_dispatch_get_computed_kernel_for_dispatch_key",
        "torch.autograd:_engine_run_backward",
        f"{_C10D}:_world",
    ),
    "diagnosis records the collectives of every step, which costs CPU time",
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
        "torch.distributed.device_mesh:DeviceMesh._init_one_process_group",
        "torch.distributed.utils:_sync_params_and_buffers",
        *_each("torch.serialization:", "_open_zipfile_writer _save"),
    ),
    "all ranks restart after a failure",
    changes="If it is set: kernels on the `c10d` operators, `_new_process_group_helper`, "
    "`_init_one_process_group`, `rendezvous`, `_store_based_barrier`, `_sync_params_and_buffers`, "
    "`_start_coalescing` and `_end_coalescing`, to reconnect groups. `_open_zipfile_writer`, "
    "`_save`, `serialize_file` and `_tensor_to_object`, so that a discarded step saves and sends "
    "nothing. The threads `ftrain-abort` and `ftrain-dynamic-sizes`",
)
WARM_SPARES = Feature(
    "warming up spares",
    (
        "torch._dynamo.utils:CleanupManager.instance",
        "torch._dynamo.convert_frame:FRAME_COMPILE_COUNTER",
        "torch._guards:CompileContext.try_get",
        "torch.distributed.device_mesh:DeviceMesh._sym_get_coordinate",
        "torch.distributed.tensor.debug:_clear_sharding_prop_cache",
        "torch.distributed.tensor._redistribute:clear_redistribute_planner_cache",
        "torch.distributed.tensor._random:_rng_tracker",
    ),
    "a spare starts new processes, which trace compiled code again",
    key="warm_spares",
    changes="With `recovery.in_place`, while a spare warms up: `open`, the functions of `os` that "
    "change files, and the native writers of torch, safetensors and pyarrow, to keep its files "
    "private; "
    "`os.environ`, `ProcessGroup.rank`, `DeviceMesh.get_coordinate`, `atexit.register` and the "
    "import of modules, to see what it leaves behind. Until its first step as a rank, "
    "`__build_class__` and the loading of your modules, to keep traces valid. An audit hook stays",
)
VERIFY = Feature(
    "ftrain verify",
    changes="In its second run, until the first step: an audit hook and safetensors' `load_file`, "
    "to see if the script reads the first run's output",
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
    (
        "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers",
        "torch.utils.data._utils.worker:_worker_loop",
    ),
    "a signal to all processes may end DataLoader workers before the last step is saved",
    key="worker_signals",
    changes="`_set_worker_signal_handlers`, and in DataLoader workers the stop signals and "
    "`Popen.__init__`, so that workers finish the last step when a scheduler signals every process."
    " Each worker has the thread `ftrain-sigterm` and a fork handler. For workers that are not "
    "forked from the rank: multiprocessing's `Process.start`, `get_preparation_data` and "
    "`spawnv_passfds`. Its fork server and resource tracker block the stop signals, and the "
    "server's children unblock them. The server ends with the rank, and so do its workers, which "
    "have the thread `ftrain-parent` for that. Such a worker also records how long its start took",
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
    changes="Dynamo's `update_automatic_dynamic`, so that a restart compiles the same graphs",
)
COMPILE_CACHES = Feature(
    "sharing torch.compile's caches",
    (
        *_each(f"{_CODECACHE}:GuardedCache.", "iterate_over_candidates _get_tmp_dir_for_key"),
        *_each(f"{_CODECACHE}:", "CppCodeCache._load_library sha256_hash cache_dir"),
        *_each(f"{_CODECACHE}:CppBuilder", ".build .get_target_file_path #_output"),
        "torch._inductor.cpu_vec_isa:VecISA.check_build",
        "torch._inductor.remote_cache:RemoteCacheBackend.get",
        "torch._inductor.runtime.autotune_cache:AutotuneCacheArtifact.encode",
        "torch.compiler._cache:CacheArtifactManager.record_artifact",
    ),
    "a spare compiles anew, and a kill can leave a damaged library in Inductor's cache",
    key="compile_caches",
    changes="Inductor's `CppBuilder.build`, `iterate_over_candidates`, `_load_library`, "
    "`check_build`, `record_artifact` and `RemoteCacheBackend.get`, to copy compiled code. The "
    "thread `ftrain-compiled-files`",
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
    key="skip_init",
    changes="A global parameter registration hook, to notice a model of over 2 million parameters. "
    "While that is set up: a `TorchFunctionMode`, `Module._call_impl`, `Thread.start`, "
    "`_no_grad_trunc_normal_`, `_broadcast_coalesced`, Dynamo's `_callback_from_stance` and a fork "
    "handler, to skip random fills in a restart",
)

BACKWARD = Feature(
    "the non-finite check and audits",
    ("torch._subclasses.fake_tensor:is_fake",),
    changes="`torch.autograd.backward`, to see the loss. It is left alone while `spikes`, "
    "`nan_origin`, `resize_check` and audits are off. In an audited step, gradient hooks on all "
    "parameters",
)
ATTACH = Feature(
    "ftrain.attach()",
    changes="Functions of the attached trainer and its loops, and the class of Lightning's data "
    "fetcher, to drive the steps. A step hook on all optimizers if a subclass overrides the loop. "
    "Under `--attach` also each adapter's training function, each trainer class's training method "
    "and `__init_subclass__`, and `__build_class__` if the program defines that class",
)
COMMANDS = Feature(
    "launching a whole command",
    changes="In the command's own processes, through `sitecustomize`: the launch functions of "
    "torchrun, Accelerate and DeepSpeed, `init_process_group`, `sys.excepthook`, and the "
    "constructors of `TrainingArguments`, Lightning's `Trainer` and `Optimizer`, to find the job",
)
PIPELINES = Feature(
    "pipelines",
    changes="Process groups for the stages. Once, a `TorchFunctionMode`, to compare the pipeline "
    "with the model's own `forward`",
)
NUMERICAL_FAULTS = Feature(
    "injecting numerical faults",
    changes="While such a fault acts: `torch.autograd.backward`, a gradient hook, or step hooks on "
    "all optimizers",
)
ACCELERATE_NAMING = Feature(
    "Accelerate's checkpoint numbers",
    changes="After a restore: `Accelerator.save_state`, to continue `automatic_checkpoint_naming`",
)
WITHOUT_DDP = Feature(
    "launching in place of python",
    changes="If the launch gives no number of ranks: `Accelerator.prepare_model`, to leave out the "
    "DDP wrapper",
)
PRELOADING = Feature(
    "preloading imports",
    changes="In the fork server only, during an import: `os.environ`, `random`, `tempfile` and "
    "`is_initialized`, to see whether ranks can share that import",
)


def _optional(key: str, without: str, changes: str) -> Feature:
    return Feature(key, without=without, key=key, changes=changes)


SPIKES = _optional(
    "spikes",
    "loss spikes are not found",
    "`clip_grads_with_norm_` and `_clip_grads_with_norm_`, to read the gradient norm",
)
OVERFLOWS = _optional(
    "overflows",
    "a loss scaler that skips every update is not reported, and no earlier checkpoint is kept",
    "Nothing. It reads the loss scaler's overflow flags and scale after each update",
)
NAN_ORIGIN = _optional(
    "nan_origin",
    "a non-finite update is found later and not traced to a rank, and NaN buffers get no warning",
    "A gradient hook on one parameter, or on all in a replay, to see which rank had a NaN first",
)
RESTART_CHECK = _optional(
    "restart_check",
    "restarts are unchecked, and state that can't be restored is found only at a restart",
    "Reads batches, losses, state, and the script's values and source, to compare them. Until the "
    "first update after a restart, a descriptor in its class shows if a lost attribute is read. "
    "Compares the ranks' shards once through the process group's store. On a GPU, the thread "
    "`ftrain-sample`",
)
UNSAVED_VALUES = _optional(
    "unsaved_values",
    "values that are neither registered nor kept are not saved, and get no warning",
    "Reads the script's variables and source in the first updates. After a resume, assigns those "
    "that it has saved",
)
RESIZE_WARNING = _optional(
    "resize_warning",
    "state that can't be resized is found only at a resize",
    "In an elastic job, compares the ranks' state once through the process group's store",
)
RESIZE_CHECK = _optional(
    "resize_check",
    "a learning rate that jumps or becomes 0 after a resize is not noticed, nor are ranks whose "
    "random numbers or samples no longer fit together",
    "After a resize, reads the first updates' learning rates and generators, and lists a custom "
    "sampler's epoch once more. `OneCycleLR.get_lr` then keeps its last rate, instead of raising "
    "an error in steps that repeated samples have added",
)
BUDGET = _optional(
    "overhead_budget",
    "the snapshot interval no longer follows the cost of snapshots",
    "Times ftrain's work in each step, with CUDA events on a GPU",
)
TRACKERS = _optional(
    "trackers",
    "a restart may begin a new tracker run or output folder, and log steps twice",
    "Functions of W&B, MLflow and TensorBoard that start a run or log a value, the default folders "
    "of Trainer and Lightning, LightningCLI's `SaveConfigCallback`, and the clock of Hydra's "
    "`${now:...}`, to continue one run. With "
    "`--attach`, also those that name, delete or write the output folders and logs of "
    "LLaMA-Factory, ms-swift and axolotl. In a resumed run, `open` until the first step, to keep "
    "the files of a folder that may be another experiment's. The threads `ftrain-trackers`, "
    "`ftrain-trackers-leave` and `ftrain-mlflow`",
)
TRAINER_FILES = _optional(
    "trainer_files",
    "a restart may leave the trainer's own checkpoints duplicated, outdated or missing",
    "Trainer's `_save_checkpoint`, and `_save_checkpoint`, `_link_checkpoint` and "
    "`_remove_checkpoint` of Lightning's `ModelCheckpoint`, to undo them in a restore. Links "
    "the trainer's checkpoints into a new output folder",
)
DISK_SPACE = _optional(
    "disk_space",
    "a save of the script's fails on a full disk, although ftrain could delete files of its own",
    "`_open_zipfile_writer`, `_open_file_like`, `_save` and `_legacy_save` of `torch.save`, "
    "safetensors' `serialize_file` and Lightning's `_atomic_save`, to repeat a write that finds "
    "the disk full",
)
FINGERPRINTS = _optional(
    "fingerprints",
    "a launch does not notice other arguments, files, variables, weights or data",
    "`Module.load_state_dict`, transformers' `from_pretrained` and safetensors' `load_file`, to "
    "see which weights the script has loaded. On rank 0: `open`, `os.rename` and `os.replace`, to "
    "see which configuration files it reads and writes, and until the first step `os.environ`, "
    "`io.open_code` and importlib's `spec_from_file_location`. Reads those files, the source, a "
    "few elements of each weight, and the datasets",
)
CACHED = _optional(
    "cached",
    "functions with ftrain.cached run each time",
    "During such a call: `os.environ`, `sys.argv`, `os.stat`, `lstat`, `access`, the receiving "
    "methods of sockets, `Connection._send_bytes` and the class of your own modules, to see what "
    "it reads. An audit hook and a fork handler stay, and are idle between calls",
)
STEP_COUNTER = _optional(
    "step_counter",
    "a script without a Session shows no progress, has no slow rank named, gets no fault at a "
    "given step, and is not stopped if it starts over",
    "Step hooks on all optimizers until a Session's loop starts, to count steps",
)
LATE_IMPORTS = _optional(
    "late_imports",
    "a restart repeats the imports inside the script's functions",
    "importlib's `_find_and_load_unlocked` and an unlisted thread until the first step, to record "
    "what to preload",
)
SHARED_MEMORY = _optional(
    "shared_memory",
    "a killed rank's named shared memory stays in /dev/shm",
    "`shm_open`, and the resource tracker's `register` and `unregister`, to mark segments",
)
ARGUMENT_ERRORS = _optional(
    "argument_errors",
    "every rank prints usage messages, and wrong arguments cause restarts",
    "`ArgumentParser.error` and `print_help`, to print a message once for all ranks",
)
REPEATED_WARNINGS = _optional(
    "repeated_warnings",
    "every rank prints ftrain's Python warnings, and again after each restart",
    "`warnings.showwarning`, to print each of ftrain's own warnings once for all ranks",
)
DEBUGGER = _optional(
    "debugger",
    "the debugger has no terminal",
    "`Pdb.interaction`, to prompt on the launch's terminal",
)
LAUNCHER_GUARD = _optional(
    "launcher_guard",
    "a program that starts another launcher trains unprotected",
    "Under `--attach`: `Popen.__init__`, `os.system`, `execv`, `execve`, torchrun's `run` and "
    "Accelerate's launchers, to refuse other launchers and a child's trainer until one is attached",
)

FEATURES = tuple(value for value in tuple(globals().values()) if isinstance(value, Feature))
OPTIONAL = {feature.key: feature for feature in FEATURES if feature.key}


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
    except ImportError, AttributeError:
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
