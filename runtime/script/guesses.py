"""The names of the settings that can't reach the training.  Any other setting may."""

from __future__ import annotations

import re
from functools import lru_cache


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


LOGGING = _names(
    """logging_strategy logging_first_step logging_nan_inf_filter log_on_each_node log_level
    log_level_replica include_num_input_tokens_seen include_tokens_per_second disable_tqdm report_to
    run_name project trackio_space_id trackio_bucket_id trackio_static_space_id skip_memory_metrics
    debug log_completions log_completions_hub_repo log_multimodal log_unique_prompts
    num_completions_to_print logger loggers enable_progress_bar enable_model_summary profiler
    profiling detect_anomaly barebones enable_autolog_hparams verbose quiet tags notes run_id
    exp_name experiment_name task_name job_name project_name metrics plot_loss log log_dict
    model_card_data"""
)
EVALUATING = _names(
    """do_train do_eval do_predict do_test eval_only test_only eval_on_start prediction_loss_only
    per_device_eval_batch_size eval_do_concat_batches eval_use_gather_object eval_accumulation_steps
    include_for_metrics batch_eval_metrics bf16_full_eval fp16_full_eval predict_with_generate
    generation_max_length generation_num_beams generation_config num_generations_eval eval_packing
    eval_strategy eval_delay limit_val_batches limit_test_batches limit_predict_batches
    val_check_interval check_val_every_n_epoch num_sanity_val_steps inference_mode compute_metrics
    preprocess_logits_for_metrics validator validation"""
)
SAVING = _names(
    """output_dir default_root_dir dump_folder overwrite_output_dir save_strategy save_only_model
    save_on_each_node save_total_limit save_safetensors enable_jit_checkpoint enable_checkpointing
    model_registry push_to_hub hub_private_repo hub_model_id hub_strategy hub_always_push
    hub_revision resume resume_from resume_from_checkpoint checkpoint checkpointer"""
)
# Where the job runs, for how long, and who runs it.
PROCESS = _names(
    """device device_map use_cpu no_cuda accelerator devices num_nodes rank local_rank global_rank
    node_rank world_size local_world_size global_world_size pid hostname ddp_timeout ddp_backend
    pin_memory dataloader_pin_memory prefetch_factor dataloader_prefetch_factor fused foreach
    capturable vllm_server_base_url token hub_token hf_token hf_hub_token auth_token access_token
    api_key password max_time"""
)
# A record has these apart from the settings, with rules of their own.
COMPARED_APART = _names("max_steps num_train_epochs max_epochs seed per_device_train_batch_size")
# Where the model is from.  Its weights are compared instead.
ORIGIN = _names(
    """_name_or_path name_or_path base_model_name_or_path revision architectures auto_map
    auto_mapping model_type transformers_version peft_version"""
)
# They decide the result of a trainer that stops early, or keeps its best checkpoint.
_SELECTING = re.compile(
    r"(eval|save)_(strategy|steps|delay)|limit_val_batches|val_check_interval"
    r"|check_val_every_n_epoch|compute_metrics"
)
_LISTED = LOGGING | EVALUATING | SAVING | PROCESS
# The usual forms of such names in a script's own settings.
_FORMS = re.compile(
    r"(log|logs|logging|print|report|eval|val|valid|validation|test|save|ckpt|checkpoint|out|output"
    r"|run|cache)_?(every\w*|interval|steps|iters|freq|frequency|dir|folder|path|file|batch_size"
    r"|dataset|loader|dataloader)"
    r"|(always_)?save_(checkpoints?|best|last|model)"
    r"|(slurm|torchelastic|pbs|lsb)_\w+|job_id|restart_count"
    r"|(use_)?(wandb|mlflow|tensorboard|swanlab|comet|neptune|clearml)(_\w+)?"
    r"|(\w+_)?(host|port|timeout|secret|api_key|password)"
)


@lru_cache(4096)
def is_harmless(name: str, *, selects: bool = False) -> bool:
    """Whether a setting, attribute or variable of this name can't change the trained weights.

    ``selects``: evaluations decide when the trainer stops, or which weights it keeps.
    """
    name = name.lower()
    if selects and _SELECTING.fullmatch(name):
        return False
    return name in _LISTED or bool(_FORMS.fullmatch(name))
