"""The code's digest leaves out what resolves to a logger or a saver, and nothing else."""

import itertools
import linecache
import sys
import textwrap

import numpy as np
import pytest
import torch

from ftrain.runtime.extensions.experiment import description
from ftrain.runtime.extensions.experiment.description import Description
from ftrain.runtime.extensions.experiment.differences import ARRAY, UNKNOWN
from ftrain.runtime.script.flow.code_digest import code_of, loops_of

HEAD = """
import csv, functools, json, logging, os, pathlib, sys, warnings
from pprint import pprint
import numpy as np, torch, ftrain
from numpy import save
from tqdm import tqdm
logger = logging.getLogger("script")
info, say, root = logger.info, functools.partial(print, flush=True), pathlib.Path("out")
session = object.__new__(ftrain.Session)
log_probs = torch.zeros(1)
def print0(*parts):
    if rank != 0:
        return
    line = " ".join(parts)
    print(line)
def keep(net, to):
    os.makedirs("out", exist_ok=True)
    to.info("saving")
    torch.save({"net": net.state_dict()}, "out/net.pt")
def log_and_decay():
    global rate
    rate /= 2
def log_learning(agent):
    loss = agent.learn()
    print(loss)
def halved():
    for group in groups:
        group["lr"] /= 2
def log_forever(): log_forever()
class Lazy:
    def __getattr__(self, name): raise SystemExit
    @property
    def logger(self): raise SystemExit
    @property
    def __class__(self): raise SystemExit
lazy = Lazy()
"""


@pytest.fixture
def run(tmp_path):
    numbers = itertools.count()

    def run(source, **variables):
        path = tmp_path / f"script{next(numbers)}.py"
        path.write_text(textwrap.dedent(source))
        found = {"__name__": "__main__", "sys": sys, "loops_of": loops_of, **variables}
        exec(compile(path.read_text(), path, "exec"), found)
        return found

    yield run
    linecache.clearcache()


@pytest.fixture
def is_dropped(run):
    def is_dropped(statement, head=HEAD, **variables):
        body = textwrap.indent(statement, "    ")
        found = run(f"{head}\ndef work(x):\n{body}\n", **variables)
        return not code_of(found["work"]).digest

    return is_dropped


def described(value, **options):
    found = Description(**options)
    found.add("value", value)
    return found.texts()


@pytest.mark.parametrize(
    "statement",
    [
        *("print(x.item())", "pprint(x)", "say(x)", "info(x)", "print0(x)", "keep(x, logger)"),
        *("logger.warning(x)", "logging.getLogger().info(x)", "warnings.warn(x)", "tqdm.write(x)"),
        *("sys.stdout.flush()", "torch.save(x, 'a')", "np.save('a', x)", "save('a', x)"),
        *("session.log(loss=x)", "session.save()", "(root / 'a').write_text(x)"),
        "with open('a') as f:\n    json.dump(x, f)\n    f.write(x)\n    csv.writer(f).writerow(x)",
        "with tqdm() as bar:\n    bar.update(1)",
        "for key, one in x.items():\n    print(key, one)",
        "try:\n    print(x)\nexcept OSError:\n    pass",
    ],
)
def test_a_call_of_a_logger_or_saver_is_left_out(is_dropped, statement):
    assert is_dropped(statement)


@pytest.mark.parametrize(
    "statement",
    [
        *("log_probs.mean().backward()", "log_probs.log_()", "ema.track(x)", "x.log(1)"),
        *("log_and_decay()", "log_forever()", "lazy.logger.info(x)", "lazy.log(x)"),
        *("print(train_step())", "session.log(rate=x.step())", "print(y := x)", "print(next(x))"),
        *("print(log_and_decay())", "print(x.mul_(2))", "assert x.step()", "keep(x, x)"),
        *("log_learning(x)", "print(halved())"),
        "if train_step():\n    print(x)",
        "with open('a') as f:\n    f.readline()",
        "with x as logger:\n    logger.info(1)",
    ],
)
def test_any_other_call_stays(is_dropped, statement):
    assert not is_dropped(statement)


def test_one_text_has_the_digest_of_what_its_names_mean(is_dropped):
    assert is_dropped("log(x)", "", log=print)
    assert not is_dropped("log(x)", "", log=torch.manual_seed)


def test_an_unset_variable_counts_by_what_it_may_become(is_dropped):
    assert is_dropped("ema.update(x)", "ema = None")
    later = "ema = None\ndef begin():\n    global ema\n    ema = {}"
    assert not is_dropped("ema.update(x)", later.format("Average()"))
    assert is_dropped("ema.write(x)", later.format("open('a')"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "set_up", "statement"),
    [
        ("wandb", "import wandb", "wandb.log({'loss': x})"),
        ("wandb", "from wandb import log", "log({'loss': x})"),
        ("rich", "from rich.console import Console; out = Console()", "out.print(x)"),
        ("tqdm", "from tqdm.auto import tqdm; out = tqdm(disable=True)", "out.set_postfix(a=x)"),
        ("csv", "import csv; out = csv.writer(sys.stdout)", "out.writerow(x)"),
        ("safetensors", "from safetensors.torch import save_file", "save_file(x, 'a')"),
        ("torch", "import torch.distributed.checkpoint as dcp", "dcp.save(x)"),
        ("torch", "from torch.distributed.checkpoint import save", "save(x)"),
        ("accelerate", "import accelerate.logging as a; out = a.get_logger('a')", "out.info(x)"),
        ("accelerate", "import accelerate as a; out = object.__new__(a.Accelerator)", "out.log(x)"),
        (
            "tensorboard",
            "from torch.utils.tensorboard import SummaryWriter as W; out = object.__new__(W)",
            "if out: out.add_scalar('loss', x)",
        ),
    ],
)
def test_a_librarys_logger_is_left_out_with_or_without_its_flag(run, library, set_up, statement):
    pytest.importorskip(library)
    source = f"""
        out = None
        if flag: {set_up}
        def work(x):
            {statement}
        for x in [1]:
            code = loops_of(sys._getframe(), 0)
            if x > 1:
                {statement}
    """
    first, second = (run(source, flag=flag) for flag in (True, False))
    assert code_of(first["work"]).digest == code_of(second["work"]).digest == ""
    assert first["code"] == second["code"] == run(source.replace(statement, "pass"), flag=0)["code"]


def test_a_loop_sees_its_frames_variables_and_its_own_assignments(run):
    source = """
        from tqdm import tqdm
        def main(out, average=None):
            for x in [1]:
                bar = tqdm(disable=True)
                average = average or {{}}
                return loops_of(sys._getframe(), 0).digest
                {}
        digest = main(sys.__stdout__)
    """
    statements = "pass", "out.write(x)", "bar.update(1)", "average.update(x)"
    plain, *logged, other = (run(source.format(one))["digest"] for one in statements)
    assert logged == [plain, plain]
    assert other != plain


@pytest.mark.slow
def test_a_method_knows_its_bases_and_its_objects_attributes(run):
    pytest.importorskip("lightning")
    source = """
        import lightning, logging
        def build():
            class Net(lightning.LightningModule):
                def __init__(self, out):
                    super().__init__()
                    self.out, self.ema = out, None
                def setup(self, stage):
                    self.ema, self.file = Average(), open("a")
                def note(self, x):
                    self.print(x)
                def training_step(self, x):
                    {}
                    return x
            return Net(logging.getLogger("a") if flag else None)
    """

    def texts(statement, flag=True):
        found = described(run(source.format(statement), flag=flag)["build"]())
        return found["the code of build.Net.training_step"]

    logs = "self.log('a', x); self.logger.experiment.add_scalar('a', x); self.note(x)"
    logs += "; self.out.info(x); self.file.write(x)"
    assert texts("pass") == texts(logs) == texts(logs, flag=False)
    assert texts("pass") != texts("self.ema.log(x)")


@pytest.mark.parametrize(
    ("body", "use", "counts"),
    [
        ("return x * {}", "score = evaluate(x)", False),
        ("return x * {}", "loss = evaluate(x); total = loss + 1; total.backward()", True),
        ("(x * {}).backward()", "evaluate(x)", True),
    ],
)
def test_a_function_that_trains_counts_whatever_its_name_is(run, body, use, counts):
    source = f"def evaluate(x): {body}\ndef work(x): {use}"
    first, second = (described(run(source.format(gain))["work"]) for gain in (1, 2))
    assert (first != second) == counts


RELEASED = '''
import torch
GAIN, DATA, ROWS = 2, torch.arange(100_000), list(range(2000))
def work(x):
    """Text."""
    log_probs.mean().backward()
    print(train_step(), a=1)
    log(a=train_step())
    assert x.step()
    if x.step():
        state = {"a": x}
        save_all(state)
    for key, one in x.items():
        print(key)
    return (lambda: GAIN * DATA[ROWS])()
'''
PINNED = {
    "value": "work",
    "the code of work": "#1ff99da40e44820f",
    "GAIN": "2",
    "ROWS": "#3d1377ad",
    "DATA": "#array d57a2255ba3d4900",
}


def test_the_texts_of_the_last_release_stay_as_they_were(run):
    assert described(run(RELEASED)["work"], released=True) == PINNED


def test_a_jobs_id_is_masked_in_settings_but_not_in_data(monkeypatch):
    def in_job(job, value, **options):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        return described(value, **options)["value"]

    assert in_job("4711", "run-4711") == in_job("4712", "run-4712")
    assert in_job("4711", "run-4711", released=True) != in_job("4712", "run-4712", released=True)
    assert in_job("4711", 4711) == in_job("4711", [1, 4711]) == UNKNOWN
    assert in_job("47", 47) == "47"
    for data in (list(range(5000)), dict.fromkeys(range(4700, 4800), 1)):
        assert in_job("4711", data) == in_job("4712", data)
    files = {job: [f"/scratch/{job}/{n}.png" for n in range(5000)] for job in ("4711", "4712")}
    assert len({in_job(job, names) for job, names in files.items()}) == 1


@pytest.mark.parametrize(
    "form",
    [
        lambda data: data,
        lambda data: data.reshape(100, -1).T,
        lambda data: data.tolist(),
        lambda data: list(map(str, data)),
        lambda data: torch.from_numpy(data).view(100, -1).T,
        lambda data: list(torch.from_numpy(data).view(100, -1)),
        lambda data: [{"tokens": row} for row in data.reshape(100, -1).tolist()],
    ],
)
def test_one_edited_element_of_the_data_is_seen(form, monkeypatch):
    monkeypatch.setattr(description, "_COPY_BYTES_MAX", 1000)
    data = np.arange(20_000)
    before = described(form(data))
    assert described(form(data.copy())) == before
    data[12_347] = 0
    assert described(form(data)) != before


def test_arrays_beyond_the_total_are_sampled(monkeypatch):
    monkeypatch.setattr(description._BUDGET, "nbytes", 200_000)
    data = {"first": torch.arange(20_000), "second": torch.arange(20_000)}
    texts = described(data)
    sampled = described(data, released=True)
    assert all(text.startswith(ARRAY) for text in texts.values())
    assert [texts[name] == sampled[name] for name in texts] == [False, True]
