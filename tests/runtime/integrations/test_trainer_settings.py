"""Every setting of the trainers makes another experiment, unless it is known to be harmless."""

import copy
import dataclasses
import inspect
import os
from types import SimpleNamespace

import pytest
import torch

from ftrain.runtime.extensions.experiment.changes import changes_of, limit_of
from ftrain.runtime.extensions.experiment.facts import Facts, Limit, Situation
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity, Record
from ftrain.runtime.extensions.experiment.rules import Verdict, decide
from ftrain.runtime.extensions.experiment.set_up import describe_set_up
from ftrain.runtime.integrations import trainer_settings
from ftrain.runtime.integrations.huggingface import HuggingFaceAdapter
from ftrain.runtime.script.guesses import Rules, is_harmless

pytestmark = pytest.mark.slow  # the imports


def identity(call, model=None, **fields):
    models = {} if model is None else {"model": model}
    training = SimpleNamespace(models=models, optimizers={}, objects={})
    run = SimpleNamespace(training=training, data=SimpleNamespace(data=None))
    known = {"limits": call.limits or [], "seed": call.seed, "batch": call.batch, "world_size": 1}
    known["trainer"] = "Trainer"
    return Identity(configuration=describe_set_up(run, call), **known | fields)


def facts(saved, now, *, ended, **situation):
    record, situation = Record(identity=saved, ended=ended), Situation(**situation)
    return Facts(record, now, changes_of(record, now, situation), situation)


def verdicts(saved, now):
    """For an unfinished and a finished trainer."""
    return [decide(facts(saved, now, ended=ended)).verdict for ended in (False, True)]


def trains(saved, now):
    """Whether a launch after the end trains anew or further."""
    found = facts(saved, now, ended=True)
    return decide(found).verdict is Verdict.OTHER or found.changes.limit is Limit.HIGHER


def another(value):
    if isinstance(value, dict):
        return value | {"another": 1}
    if isinstance(value, bool):
        return not value
    return value + 2 if isinstance(value, int | float) else "another"


# ---- Hugging Face and TRL


def of_arguments(arguments, callbacks=(), **fields):
    handler = SimpleNamespace(callbacks=list(callbacks))
    held = {"train_dataset": None, "eval_dataset": None, "callback_handler": handler}
    trainer, call = SimpleNamespace(args=arguments, **held), TrainerCall()
    HuggingFaceAdapter._describe(SimpleNamespace(_trainer=trainer), call)
    return identity(call, **fields)


def edited(arguments, **values):
    changed = copy.copy(arguments)
    vars(changed).update(values)
    return changed


def harmless_fields(arguments):
    saved, found = of_arguments(arguments), set()
    for field in dataclasses.fields(arguments):
        value = another(getattr(arguments, field.name))
        if not trains(saved, of_arguments(edited(arguments, **{field.name: value}))):
            found.add(field.name)
    return found


@pytest.fixture
def arguments(tmp_path):
    import transformers

    return transformers.TrainingArguments(tmp_path, use_cpu=True, bf16=False, report_to="none")


def configurations():
    import transformers
    import trl

    kinds = [getattr(trl, name) for name in dir(trl) if name.endswith("Config")]
    kinds += [transformers.TrainingArguments, transformers.Seq2SeqTrainingArguments]
    return [one for one in kinds if issubclass(one, transformers.TrainingArguments)]


def test_each_field_of_trainers_and_trls_arguments_differs_or_is_listed(tmp_path):
    kinds, harmless = configurations(), set()
    assert {"SFTConfig", "DPOConfig", "GRPOConfig"} <= {one.__name__ for one in kinds}
    for kind in kinds:
        arguments = kind(tmp_path, use_cpu=True, bf16=False, report_to="none")
        found = harmless_fields(arguments)
        assert found == {one.name for one in dataclasses.fields(kind) if is_harmless(one.name)}
        harmless |= found
    # A second opinion on the list: each name says that it logs, evaluates, saves or connects.
    kinds = "log", "eval", "save", "hub", "trackio", "generat", "do_", "vllm_", "ddp_", "metric"
    assert {name for name in harmless if not any(kind in name for kind in kinds)} == {
        *("output_dir", "resume_from_checkpoint", "enable_jit_checkpoint", "debug", "project"),
        *("run_name", "report_to", "disable_tqdm", "include_num_input_tokens_seen"),
        *("num_completions_to_print", "prediction_loss_only", "use_cpu", "local_rank"),
        *("dataloader_pin_memory", "dataloader_prefetch_factor", "rollout_worker_timeout"),
    }


def test_a_field_that_a_later_version_adds_is_a_difference(arguments):
    saved = of_arguments(edited(arguments, logging_noise=0))
    assert trains(saved, of_arguments(edited(arguments, logging_noise=1)))
    assert trains(saved, of_arguments(arguments))


def test_evaluations_count_once_they_choose_the_result(arguments):
    best = edited(arguments, load_best_model_at_end=True)
    for saved, counts in ((arguments, False), (best, True)):
        assert trains(of_arguments(saved), of_arguments(edited(saved, eval_steps=7))) == counts


def test_callbacks_count_unless_they_only_report(arguments):
    import transformers

    saved = of_arguments(arguments, [transformers.EarlyStoppingCallback(3)])
    for callbacks, counts in (
        ([transformers.EarlyStoppingCallback(3), transformers.PrinterCallback()], False),
        ([transformers.EarlyStoppingCallback(4)], True),
        ([], True),
    ):
        assert trains(saved, of_arguments(arguments, callbacks)) == counts
        longer = of_arguments(edited(arguments, num_train_epochs=9), callbacks)
        assert verdicts(saved, longer) == [Verdict.OWN, Verdict.OWN]


def test_only_what_follows_the_number_of_ranks_may_change_with_it(arguments):
    saved = of_arguments(arguments, world_size=2)
    follows = {"learning_rate": arguments.learning_rate * 2, "gradient_accumulation_steps": 4}
    assert not trains(saved, of_arguments(edited(arguments, **follows), world_size=4))
    for other in ({"learning_rate": 0.1}, {"optim": "sgd"}):
        resized = of_arguments(edited(arguments, **other), world_size=4)
        assert trains(saved, resized)
        assert not facts(saved, resized, ended=False, restart=True).changes.values  # elastic


def test_a_path_is_the_same_in_any_spelling_and_after_a_move(arguments, tmp_path, monkeypatch):
    def at(directory, path):
        (tmp_path / directory).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / directory)
        return of_arguments(edited(arguments, teacher_path=path), directory=os.getcwd())

    arguments.output_dir = "out"
    saved = at("a", "models/one")
    for same in (("a", "./models/one"), ("b", "../a/models/one"), ("b", "models/one")):
        assert not trains(saved, at(*same))
    assert not trains(saved, at("a", "/mounted/elsewhere/one"))
    for other in (("a", "others/one"), ("a", "models/two")):
        assert trains(saved, at(*other))


def test_no_token_is_recorded(arguments):
    tokens = {"hub_token": "hf_short", "credential": "a" * 40}
    recorded = str(of_arguments(edited(arguments, **tokens)))
    assert not any(token in recorded for token in tokens.values())


# ---- models and adapters


def lora_model():
    import peft
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=8, num_hidden_layers=1, **sizes)
    lora = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"])
    return peft.get_peft_model(transformers.LlamaForCausalLM(config), lora)


def verdicts_by_field(model, config):
    saved, found = identity(TrainerCall(), model), {}
    for name, value in list(vars(config).items()):
        vars(config)[name] = another(value)
        found[name] = verdicts(saved, identity(TrainerCall(), model))
        vars(config)[name] = value
    return found


def test_each_field_of_a_lora_config_differs_or_is_listed():
    model = lora_model()
    config = model.peft_config["default"]
    found = verdicts_by_field(model, config)
    fields = {one.name for one in dataclasses.fields(config)}
    kept = {name for name in fields if found[name][1] is Verdict.OWN}
    assert kept == (fields & Rules.MODEL_ORIGIN) | {"inference_mode"}
    resumed = {name for name in fields - kept if found[name][0] is Verdict.OWN}
    assert resumed == {
        *("lora_dropout", "init_lora_weights", "task_type", "runtime_config"),
        *("target_modules", "target_parameters", "exclude_modules", "modules_to_save"),
    }


def test_an_unfinished_model_is_refused_only_if_its_weights_would_mean_something_else():
    model = lora_model()
    found = verdicts_by_field(model, model.config)
    for name in ("hidden_act", "rms_norm_eps", "rope_parameters"):
        assert found[name] == [Verdict.REFUSED, Verdict.OTHER], name
    for name in ("attention_dropout", "pad_token_id", "use_cache"):
        assert found[name] == [Verdict.OWN, Verdict.OTHER], name
    assert found["_name_or_path"] == [Verdict.OWN, Verdict.OWN]
    model.config.loss_mix = 0.5  # the script's own
    assert verdicts_by_field(model, model.config)["loss_mix"] == [Verdict.OWN, Verdict.OTHER]


# ---- Lightning


@pytest.fixture
def lightning_values():
    """Another valid value for each argument of Trainer that is no number or flag."""
    from lightning.pytorch import callbacks, plugins

    before = torch.are_deterministic_algorithms_enabled(), torch.backends.cudnn.benchmark
    yield {
        "strategy": "ddp",
        "precision": "64-true",
        "callbacks": [callbacks.GradientAccumulationScheduler({0: 2})],
        "plugins": [plugins.DoublePrecision()],
        "gradient_clip_algorithm": "value",
        "limit_train_batches": 0.5,
        "deterministic": True,
        "benchmark": True,
    }
    torch.use_deterministic_algorithms(before[0])
    torch.backends.cudnn.benchmark = before[1]


def of_lightning(**given):
    import lightning

    torch.use_deterministic_algorithms(False)
    torch.backends.cudnn.benchmark = False
    trainer = lightning.Trainer(**{"accelerator": "cpu", "logger": False, "max_epochs": 1} | given)
    call = TrainerCall(limits=[limit_of(trainer.max_epochs), limit_of(trainer.max_steps)])
    trainer_settings.describe_lightning(call, trainer, None, "lightning.pytorch")
    call.parts = trainer_settings.parts_of_lightning(trainer)
    return identity(call)


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning's hints about the machine
def test_each_argument_of_lightnings_trainer_differs_or_is_listed(lightning_values):
    import lightning

    saved, same = of_lightning(), set()
    for name, parameter in inspect.signature(lightning.Trainer).parameters.items():
        if is_harmless(name):
            same.add(name)
            continue
        default = 2 if parameter.default is None else another(parameter.default)
        assert trains(saved, of_lightning(**{name: lightning_values.get(name, default)})), name
    kinds = "log", "val", "enable_", "test", "predict"
    assert {name for name in same if not any(kind in name for kind in kinds)} == {
        *("accelerator", "devices", "num_nodes", "default_root_dir", "model_registry"),
        *("profiler", "detect_anomaly", "barebones", "inference_mode", "max_time"),
    }
    quiet = {"enable_progress_bar": False, "enable_checkpointing": False, "log_every_n_steps": 1}
    assert not trains(saved, of_lightning(**quiet, val_check_interval=0.5, profiler="simple"))
