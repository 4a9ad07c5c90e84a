"""Under a trainer, the ``recovery.keep`` that ftrain prints makes an unedited program exact.

The reference is the same program without ftrain.
"""

import json
import re
import signal
from subprocess import PIPE, STDOUT

import pytest
from framework_runs import FRAMEWORKS, start_python
from launching import launched, wait_for

HEAD = """
import hashlib, os, pathlib, signal, time, types
import torch, transformers as hf

hf.set_seed(0)
sizes = {"vocab_size": 50, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 8}
model = hf.GPT2LMHeadModel(hf.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(50, (24, 8)).tolist()]

def train(model, *callbacks, steps=16, **more):
    quiet = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True} | more
    arguments = hf.TrainingArguments(
        "out", use_cpu=True, max_steps=steps, per_device_train_batch_size=4, learning_rate=1e-2,
        **quiet
    )
    trainer = hf.Trainer(model, arguments, train_dataset=rows, callbacks=[*callbacks])
    globals().get("ATTACH", lambda trainer: None)(trainer)
    trainer.train()
    weights = b"".join(one.detach().numpy().tobytes() for one in model.parameters())
    pathlib.Path("digest").write_text(hashlib.sha256(weights).hexdigest())

class Meter:
    def __init__(self):
        self.count = 0
    def add(self):
        self.count += 1
        return self.count

def damp(by):
    model.lm_head.weight.grad[0].div_(by)
"""
ADALORA = """
import peft
model = peft.get_peft_model(model, peft.AdaLoraConfig(
    init_r=8, target_r=2, tinit=2, tfinal=12, deltaT=4, total_step=40, task_type="CAUSAL_LM",
    target_modules=["c_attn", "c_fc"], fan_in_fan_out=True))

class Allocate(hf.TrainerCallback):
    def on_optimizer_step(self, args, state, control, model, **_):
        model.base_model.update_and_allocate(state.global_step)

train(model, Allocate(), steps=40)
"""
HOOK = "class Hook(hf.TrainerCallback):\n    def on_pre_optimizer_step(self, *_, **__):\n"
PROGRAMS = {
    "an attribute that a hook creates": f"""{HOOK}
        self.calls = getattr(self, "calls", 0) + 1
        damp(self.calls)
train(model, Hook())
""",
    "an object of each epoch": f"""{HOOK}
        damp(self.meter.add())
    def on_epoch_begin(self, *_, **__):
        self.meter = Meter()
train(model, Hook())
""",
    "globals": f"""
meter, seen, teacher = Meter(), types.SimpleNamespace(n=0), torch.nn.Linear(1, 1)
{HOOK}
        seen.n += 1
        teacher.weight.data.add_(1)
        Meter.calls += 1
        damp(meter.add() + seen.n + teacher.weight.item() + Meter.calls)
Meter.calls = 0
train(model, Hook())
""",
    "a closure": """
def main():
    calls = 0
    class Hook(hf.TrainerCallback):
        def on_pre_optimizer_step(self, *_, **__):
            nonlocal calls
            calls += 1
            damp(calls)
    train(model, Hook())
main()
""",
    "a local variable that a callback shares": """
class Hook(hf.TrainerCallback):
    def __init__(self, history):
        self.history = history
    def on_pre_optimizer_step(self, *_, **__):
        self.history.append(1)
        damp(len(self.history))
def main():
    history = []
    train(model, Hook(history))
main()
""",
}


# Runs the program several times in one process, each time up to a crash or to its end.
RUNNER = """
import contextlib, io, json, pathlib, runpy, sys
import transformers, ftrain

class CrashError(Exception): ...
class Crash(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step == crash_at:
            raise CrashError
def attach(trainer):
    trainer.add_callback(Crash())
    config = [f"launch.run_dir={run_dir}", "checkpoint.every_steps=1", setting]
    ftrain.attach(trainer, config=config)

results, digest = [], pathlib.Path("digest")
for run_dir, setting, crash_at in json.loads(sys.argv[1]):
    with contextlib.redirect_stderr(io.StringIO()) as shown, contextlib.suppress(CrashError):
        runpy.run_path("program.py", {"ATTACH": attach} if run_dir else {}, "__main__")
    results.append([digest.read_text() if digest.exists() else None, shown.getvalue()])
    digest.unlink(missing_ok=True)
pathlib.Path("results.json").write_text(json.dumps(results))
"""
NONE = "recovery.keep=[]"
UNAIDED = "launch.disabled_features=[unsaved_values]"  # ftrain saves nothing unasked
PLAIN = ("", NONE, None)


@pytest.fixture
def run(tmp_path, warm_imports):
    """Takes a program and its runs; returns the digest and ftrain's output of each."""

    def run(body, *runs):
        (tmp_path / "program.py").write_text(HEAD + body)
        (tmp_path / "train.py").write_text(RUNNER)
        with start_python(tmp_path, json.dumps(runs), stdout=PIPE, stderr=STDOUT, text=True) as one:
            shown, _ = one.communicate()
        assert one.returncode == 0, shown
        return json.loads((tmp_path / "results.json").read_text())

    with warm_imports(*FRAMEWORKS):
        yield run


def setting_in(text):
    (setting,) = set(re.findall(r"launch with '(recovery.keep=\[.*?\])'", text))
    return setting


def alarm_in(shown):
    return shown.partition("NOT EXACT")[2].partition("\n")[0]


def resumed_without_a_warning(run, body, setting, crashes):
    """The final digest."""
    results = run(body, *(("kept", setting, step) for step in (*crashes, None)))
    shown = "".join(text for _, text in results)
    assert shown.count("resumes at step") == len(crashes)
    assert re.findall(r"ftrain: (.*(?:warning|may differ|did not save).*)", shown) == []
    return results[-1][0]


def in_its_tier(case):
    """Each case runs several trainers, so CI has two of them."""
    in_ci = case in ("an attribute that a hook creates", "a closure")
    return pytest.param(case, marks=() if in_ci else pytest.mark.end_to_end)


@pytest.mark.parametrize("case", [in_its_tier(case) for case in PROGRAMS])
def test_the_printed_setting_makes_a_resume_exact(run, case):
    body = PROGRAMS[case]
    runs = PLAIN, ("lost", UNAIDED, 9), ("lost", UNAIDED, None)
    (expected, _), _, (digest, shown) = run(body, *runs)
    assert digest != expected
    crashes = 4, 6, 9  # with 6 steps in an epoch
    assert resumed_without_a_warning(run, body, setting_in(alarm_in(shown)), crashes) == expected


@pytest.mark.end_to_end
@pytest.mark.parametrize("case", [one for one in PROGRAMS if one != "globals"])
def test_a_resume_is_exact_without_a_setting_too(run, case):
    """The case that is left out has a class attribute, which ftrain does not find."""
    expected = run(PROGRAMS[case], PLAIN)[0][0]
    assert resumed_without_a_warning(run, PROGRAMS[case], NONE, (6, 9)) == expected


@pytest.mark.end_to_end
def test_adalora_is_named_and_the_printed_setting_keeps_it(run):
    runs = PLAIN, ("lost", UNAIDED, 14), ("lost", UNAIDED, None)
    (expected, _), _, (digest, shown) = run(ADALORA, *runs)
    assert digest != expected
    assert "rankallocator.exp_avg_ipt" in alarm_in(shown).partition("Remedy")[0]
    setting = setting_in(alarm_in(shown))
    assert resumed_without_a_warning(run, ADALORA, setting, (14, 22, 32)) == expected


@pytest.mark.parametrize("lora", [False, True])
def test_what_saving_and_generating_write_to_a_models_configs_is_not_named(run, lora):
    wrap = "import peft\nmodel = peft.get_peft_model(model, peft.LoraConfig(fan_in_fan_out=True))\n"
    body = f"""{wrap * lora}
class Sample(hf.TrainerCallback):
    def on_save(self, *_, model, **__):
        model.generate(input_ids=torch.ones(1, 2, dtype=int), max_new_tokens=2, pad_token_id=0)
train(model, Sample(), save_strategy="steps", save_steps=4)
"""
    assert resumed_without_a_warning(run, body, NONE, (6,)) == run(body, PLAIN)[0][0]


CARDS = """
import dataclasses, transformers
@dataclasses.dataclass
class Card:
    losses: list = dataclasses.field(default_factory=list)
    def table(self):
        return str(self.losses)
class Record(transformers.TrainerCallback):
    def on_log(self, args, state, control, model, logs, **_):
        if "loss" in logs and logs["loss"] not in model.card.losses:
            model.card.losses.append(logs["loss"])
class Damp(Record):
    def on_log(self, args, state, control, model, **more):
        super().on_log(args, state, control, model, **more)
        if state.global_step == 14:
            model.lm_head.weight.data.div_(len(model.card.losses))
"""


@pytest.mark.parametrize("callback", ["Record", "Damp"])
def test_a_librarys_records_raise_the_alarm_only_if_a_hook_trains_with_them(
    run, tmp_path, callback
):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/cards.py").write_text(CARDS)
    body = (
        "import sys\nsys.path.append(os.path.abspath('site-packages'))\nimport cards\n"
        f"model.card = cards.Card()\ntrain(model, cards.{callback}(), logging_steps=1)"
    )
    runs = PLAIN, ("lost", UNAIDED, 9), ("lost", UNAIDED, None)
    (expected, _), (_, warned), (digest, shown) = run(body, *runs)
    if callback == "Record":
        assert digest == expected
        assert "ftrain: warning" not in warned + shown
        assert re.search(r"Read by no step, and started anew: \S*card.losses$", shown, re.M)
    else:
        assert digest != expected
        assert "card.losses" in alarm_in(shown).partition("Remedy")[0]
        assert resumed_without_a_warning(run, body, setting_in(alarm_in(shown)), (9,)) == expected


INTERRUPTED = ADALORA.replace(
    "train(model, Allocate(),",
    """class Interrupt(hf.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if (mark := pathlib.Path(f"kill{state.global_step}")).exists():
            mark.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        if state.global_step == 31 and not os.path.exists("stopped"):
            pathlib.Path("stop").touch()
            while not os.path.exists("stopped"):
                time.sleep(0.01)
train(model, Allocate(), Interrupt(),""",
)


@pytest.mark.end_to_end
@pytest.mark.parametrize("kept", [True, False])
def test_adalora_after_a_kill_and_a_stop(tmp_path, run, kept):
    """After step 28 a lost rank pattern makes the first step fail."""
    ((expected, _),) = run(ADALORA, PLAIN)
    (tmp_path / "kill14").touch()
    tokens = ["--attach", "launch.threads_per_rank=1"]
    tokens += ["recovery.keep=[AdaLoraModel.rankallocator]" if kept else UNAIDED]
    checks = ["exact" if kept else "differs"]
    with launched(tmp_path, HEAD + INTERRUPTED, *tokens, checks=checks) as first:
        wait_for((tmp_path / "stop").exists, 200)
        first.popen.send_signal(signal.SIGTERM)
        wait_for(lambda: "saving and stopping" in first.shown)
        (tmp_path / "stopped").touch()
        assert first.wait() == 75
    tokens += ["--max-restarts=0"]
    with launched(tmp_path, HEAD + INTERRUPTED, *tokens, tracebacks=not kept) as second:
        assert second.wait(200) == (0 if kept else 1)
    (resume,) = second.events("resume")
    if kept:
        assert (resume["check"], (tmp_path / "digest").read_text()) == ("restored", expected)
    else:
        assert setting_in(first.shown) == "recovery.keep=[AdaLoraModel.rankallocator]"
        assert resume["check"] == "unchecked"
        assert "rankallocator.peft_config.rank_pattern" in resume["check_reason"]
