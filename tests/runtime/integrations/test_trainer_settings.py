"""A trainer's settings that count wherever they come from, and those that give weights meaning."""

import copy
import dataclasses
from types import SimpleNamespace

import pytest

from ftrain.runtime.extensions.experiment.changes import _hyperparameters, changes_of
from ftrain.runtime.extensions.experiment.facts import Facts, Situation
from ftrain.runtime.extensions.experiment.inputs import OtherInputs
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity, Inputs, Record
from ftrain.runtime.extensions.experiment.rules import Verdict, decide
from ftrain.runtime.extensions.experiment.settings import describe_set_up
from ftrain.runtime.integrations.huggingface import HuggingFaceAdapter
from ftrain.runtime.script.guesses import Rules

pytestmark = pytest.mark.slow  # the imports


def identity(call, model=None, **fields):
    models = {} if model is None else {"model": model}
    training = SimpleNamespace(models=models, optimizers={}, objects={})
    run = SimpleNamespace(training=training, data=SimpleNamespace(data=None))
    known = {"limits": call.limits or [], "seed": call.seed, "batch": call.batch, "world_size": 1}
    known |= {"trainer": "Trainer", "settings": _hyperparameters(call.settings), "inputs": Inputs()}
    return Identity(configuration=describe_set_up(run, call), **known | fields)


def facts(saved, now, *, ended, **situation):
    record, situation = Record(identity=saved, ended=ended), Situation(**situation)
    return Facts(record, now, changes_of(record, now, situation, OtherInputs()), situation)


def verdicts(saved, now):
    """For an unfinished and a finished trainer."""
    return [decide(facts(saved, now, ended=ended)).verdict for ended in (False, True)]


def trains(saved, now):
    """Whether a launch after the end trains anew, although no argument or file differs."""
    return decide(facts(saved, now, ended=True)).verdict is Verdict.OTHER


def another(value):
    if isinstance(value, dict):
        return value | {"another": 1}
    if isinstance(value, bool):
        return not value
    return value + 2 if isinstance(value, int | float) else "another"


# ---- Hugging Face


def of_arguments(arguments, **fields):
    trainer, call = SimpleNamespace(args=arguments, train_dataset=None), TrainerCall()
    HuggingFaceAdapter._describe(SimpleNamespace(_trainer=trainer), call)
    return identity(call, **fields)


def edited(arguments, **values):
    changed = copy.copy(arguments)
    vars(changed).update(values)
    return changed


@pytest.fixture
def arguments(tmp_path):
    import transformers

    return transformers.TrainingArguments(tmp_path, use_cpu=True, bf16=False, report_to="none")


def test_the_values_that_a_sweeps_server_may_set_count(arguments):
    saved = of_arguments(arguments)
    assert not trains(saved, of_arguments(edited(arguments, run_name="another")))
    for name in (
        *("learning_rate", "weight_decay", "max_grad_norm", "warmup_steps", "lr_scheduler_type"),
        *("seed", "per_device_train_batch_size"),
    ):
        value = another(getattr(arguments, name))
        assert trains(saved, of_arguments(edited(arguments, **{name: value}))), name


def test_only_what_follows_the_number_of_ranks_may_change_with_it(arguments):
    saved = of_arguments(arguments, world_size=2)
    follows = {"learning_rate": arguments.learning_rate * 2, "gradient_accumulation_steps": 4}
    assert not trains(saved, of_arguments(edited(arguments, **follows), world_size=4))
    for other in ({"learning_rate": 0.1}, {"lr_scheduler_type": "cosine"}):
        resized = of_arguments(edited(arguments, **other), world_size=4)
        assert trains(saved, resized)
        assert not facts(saved, resized, ended=False, restart=True).changes.values  # elastic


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


def test_each_field_of_a_lora_config_gives_the_weights_their_meaning_or_is_listed():
    model = lora_model()
    config = model.peft_config["default"]
    found = verdicts_by_field(model, config)
    fields = {one.name for one in dataclasses.fields(config)} - Rules.MODEL_ORIGIN
    assert {name for name in fields if found[name] != [Verdict.REFUSED, Verdict.OTHER]} == {
        *("lora_dropout", "init_lora_weights", "task_type", "runtime_config", "inference_mode"),
        *("target_modules", "target_parameters", "exclude_modules", "modules_to_save"),
    }


def test_an_unfinished_model_is_refused_only_if_its_weights_would_mean_something_else():
    model = lora_model()
    model.config.loss_mix = 0.5  # the script's own
    found = verdicts_by_field(model, model.config)
    for name in ("hidden_act", "rms_norm_eps", "rope_parameters"):
        assert found[name] == [Verdict.REFUSED, Verdict.OTHER], name
    for name in ("attention_dropout", "pad_token_id", "use_cache", "_name_or_path", "loss_mix"):
        assert found[name][0] is Verdict.OWN, name
