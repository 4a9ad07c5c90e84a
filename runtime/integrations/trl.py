"""What can't be seen from the attributes of a Hugging Face trainer, most of it about TRL's."""

from __future__ import annotations

from typing import Any

from ftrain.runtime.base.notices import notice
from ftrain.runtime.extensions.checks.unsaved.attributes import Subclass
from ftrain.runtime.integrations.versions import require_version

_OF_THE_PROCESS = (
    "_last_loaded_step",  # whose weights vLLM has: a new engine has the initial ones
    "vllm_generation",
    "rollout_worker",
    "commit_scheduler",
    "_precompute_engine",
    # Each generation of completions sets these anew.
    *("environments", "_environment_pool", "_batch_environments"),
    *("_tool_dicts", "_sync_tool_dicts", "_async_tool_dicts"),
)
_BATCHING = (
    *("world_size", "per_device_train_batch_size", "gradient_accumulation_steps"),
    *("steps_per_generation", "num_iterations", "num_generations"),
)
_INEXACT = {
    "use_vllm": "vLLM samples with a generator of its own",
    "use_transformers_continuous_batching": "continuous batching samples in another thread",
    "use_transformers_paged": "paged generation samples in another thread",
    "environment_factories": "the environments' state is their own",
    "rollout_worker": "completions are generated asynchronously",
}


def subclass_of(trainer: Any) -> Subclass:
    """Describe the trainer's subclass, and warn of what a restart does not repeat exactly."""
    batching = [getattr(trainer.args, name, None) for name in _BATCHING]
    if not any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__):
        return Subclass(trainer, batching)
    require_version("trl")
    if reasons := [why for name, why in _INEXACT.items() if vars(trainer).get(name)]:
        notice(
            f"{' and '.join(reasons)}, which no snapshot holds: after a restart, training "
            "continues from the saved state, but new completions may differ from those of an "
            "undisturbed run"
        )
    if _loses_evaluation_reference(trainer):
        notice(
            "this version of TRL keeps the evaluation set's reference log-probabilities where no "
            "snapshot holds them, so evaluations after a restart may differ: pass ref_model, or "
            "turn off precompute_ref_log_probs"
        )
    unused = () if getattr(trainer, "log_completions", False) else ("_logs", "_textual_logs")
    engines = ("llm", "vllm_client") if getattr(trainer, "use_vllm", False) else ()  # of TRL 0.x
    synced = ["ref_model"] if getattr(trainer.args, "sync_ref_model", False) else []
    return Subclass(trainer, batching, {*_OF_THE_PROCESS, *unused, *engines}, synced)


def _loses_evaluation_reference(trainer: Any) -> bool:
    """TRL 0.24's DPO and KTO compute the reference at the first evaluation, from the live model."""
    own = vars(trainer)
    lazy = "_precomputed_eval_ref_log_probs" in own and own.get("precompute_ref_log_probs")
    has_reference = own.get("ref_model") is not None or own.get("is_peft_model")
    return bool(lazy and not has_reference and trainer.eval_dataset is not None)
