"""Which arguments, files and variables are a launch's inputs, and which are left out.

Most tests end a run with Ctrl-C, since a launch with any other input is then refused.
"""

import importlib
import json
import os
import shlex
import shutil
import sys
import time
import uuid
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import pytest
from in_process_launch import Stopped, execute, launch
from msgspec.structs import replace
from stored_texts import leaks
from toy_project import attached

import ftrain
from ftrain.comms.host.source_files import built_from_source
from ftrain.runtime.extensions.experiment import sources, weights
from ftrain.runtime.extensions.experiment.inputs import other_arguments
from ftrain.runtime.extensions.experiment.outputs import Outputs
from ftrain.runtime.extensions.experiment.reads import FILES_MAX, READS
from ftrain.runtime.extensions.experiment.records import read_trainers
from ftrain.runtime.session import forget_session

pytestmark = pytest.mark.slow

SCRIPT = """
import argparse, json, os, torch, ftrain
from pathlib import Path

parser = argparse.ArgumentParser(fromfile_prefix_chars="@", allow_abbrev=False)
parser.add_argument("--output_dir", default="out")
args, others = parser.parse_known_args()
os.makedirs(args.output_dir, exist_ok=True)
torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
state = dict(model=model, optimizer=optimizer, total_steps=6)
{set_up}

def train(session):
    with session:
        {before_loop}
        for step, _ in session.steps():
            if step == stop_at:
                raise Stopped
            {in_step}
            model(torch.ones(3)).square().backward()
            optimizer.step()
            optimizer.zero_grad()
            note(step)
            if step + 1 == stop_at:
                session.save()

{loop}
{at_end}
"""
SESSION = "train(ftrain.Session(**state, **options))"
TRAINER = """
class Trainer:
    output_dir = args.output_dir

    def fit(self, attachment):
        attachment.will_resume()
        train(attachment.session(**state))

attached(Trainer())
"""
NEW, CONTINUED, COMPLETE, REFUSED = "new", "continued", "complete", "refused"
SAVES = "torch.save(model.state_dict(), args.output_dir + '/model.pt')"
READS_CONFIG = "config = Path('conf/a.yaml').read_text()"

loops = pytest.mark.parametrize("loop", [SESSION, TRAINER], ids=["Session", "trainer"])


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    # The tests' own sources name the same files and variables as the scripts do.
    monkeypatch.setattr(sources, "is_own_file", lambda path: path.startswith(str(tmp_path)))
    weights.watch_loads()
    yield
    weights._patches.close()


def write(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def script(set_up="", *, loop=SESSION, before_loop="", in_step="", at_end=""):
    parts = {"before_loop": before_loop, "in_step": in_step, "at_end": at_end}
    write("train.py", SCRIPT.format(set_up=set_up, loop=loop, **parts))


@dataclass
class Seen:
    trained: list
    refusal: str

    @property
    def outcome(self):
        if self.refusal:
            return REFUSED
        return COMPLETE if not self.trained else CONTINUED if self.trained[0] else NEW

    @property
    def differs(self):
        """What the refusal names."""
        assert self.outcome == REFUSED
        return self.refusal.splitlines()[1].partition(": ")[2]


@contextmanager
def as_a_new_process(environment, stop_at, trained):
    """Gives the script's globals.  The project's modules are called ``own_*``."""
    importlib.invalidate_caches()
    found = {"stop_at": stop_at, "Stopped": Stopped, "attached": attached}
    found["note"] = trained.append.__call__  # a list would become part of the saved state
    main = ModuleType("__main__")
    main.__file__ = os.path.abspath("train.py")
    with patch.dict(os.environ, environment), patch.object(sys, "path", [os.getcwd(), *sys.path]):
        pytests, sys.modules["__main__"] = sys.modules["__main__"], main
        try:
            yield found
        finally:
            sys.modules["__main__"] = pytests
            for name in [one for one in sys.modules if one.startswith("own_")]:
                del sys.modules[name]


def launched(arguments="", *, stop_at=None, by_hand=True, run="auto", **environment):
    with as_a_new_process(environment, stop_at, trained := []) as found:
        path, words = Path("train.py").absolute(), shlex.split(arguments)
        result = launch(path, words, run, by_hand=by_hand, options={}, **found)
    return Seen(trained, result.refusal)


def plain(arguments="", *, stop_at=None, **environment):
    """Without the launcher."""
    with as_a_new_process(environment, stop_at, trained := []) as found:
        found["options"] = {"config": ["launch.run_dir=run"]}
        try:
            forget_session()
            with suppress(Stopped):
                execute(Path("train.py").absolute(), shlex.split(arguments), found)
        except ftrain.StateError as error:
            return Seen(trained, str(error))
        finally:
            forget_session()
            READS.forget()
    return Seen(trained, "")


def history():
    return read_trainers("run/checkpoints")[-1].history()


# ---- arguments


@loops
def test_every_argument_counts_and_so_does_their_order(loop):
    script(loop=loop)
    first = "a --blend x y --log_every 1 --run_name a"
    launched(first, stop_at=2)
    for old, new, named in (
        ("x y", "y x", "--blend x y -> --blend y x"),
        ("every 1", "every 2", "--log_every 1 -> --log_every 2"),
        ("name a", "name b", "--run_name a -> --run_name b"),
        ("name a", "name a --verbose", "--verbose (new)"),
        (" --run_name a", "", "--run_name a (removed)"),
        ("a --blend", "b --blend", "a -> b"),
        (first, "a --log_every 1 --blend x y --run_name a", "the order of the arguments"),
    ):
        assert launched(first.replace(old, new)).differs.startswith(named)
    assert launched(first.replace("every 1", "every=1")).trained == [2, 3, 4, 5]
    assert history() == []


def job_arguments(job, host):
    stamp = time.strftime("%Y-%m-%d_%H-%M-%S", time.localtime(time.time() - job))
    return (
        f"--name job-{job} --on {host} --master_addr {host}.net --port={job + 1} --node_rank "
        f"{job % 2} --hf_token t{host} wandb.api_key=k{job + 2} --at {stamp} --id {uuid.uuid4()} "
        f"--since {int(time.time()) - job} --output_dir out/{job}"
    )


@loops
def test_what_a_scheduler_changes_is_left_out(loop, monkeypatch):
    def on_host(job, host, **more):
        monkeypatch.setattr("socket.gethostname", lambda: host)
        return launched(job_arguments(job, host), SLURM_JOB_ID=str(job), **more)

    script(loop=loop)
    on_host(4101, "node-1", stop_at=2)
    assert on_host(5202, "node-2").outcome == CONTINUED
    assert history() == []
    assert on_host(6303, "node-3").outcome == COMPLETE


def test_an_old_date_and_a_rank_of_lora_count():
    script()
    first = "--snapshot data/2024-03-01 --before 1709251201 --lora_rank 8"
    launched(first, stop_at=2)
    for old, new in (("03-01", "03-02"), ("1709251201", "1709251202"), ("rank 8", "rank 9")):
        assert new in launched(first.replace(old, new)).differs


@pytest.mark.parametrize("option", ["--local_rank=0", "--port 29500", "--hf_token x"])
def test_an_argument_after_an_option_that_is_left_out_counts(option):
    script(at_end=SAVES)
    launched(f"{option} small")
    assert launched(f"{option} large").outcome == REFUSED


@pytest.mark.parametrize(
    ("arguments", "world_size", "differing"),
    [
        ("--batch 3 --lr 0.2 --steps 50 --fold 1 --seed 20", 2, []),
        ("--batch 8 --lr 0.1 --steps 100 --fold 1 --seed 20 --num_nodes 2", 2, []),
        ("--batch 4 --lr 0.3 --steps 50 --fold 2 --seed 40", 2, ["--lr", "--fold", "--seed"]),
        ("--batch 4 --lr 0.2 --steps 100 --fold 1 --seed 20", 1, ["--batch", "--lr"]),
    ],
)
def test_arguments_may_follow_the_number_of_ranks(arguments, world_size, differing, monkeypatch):
    script()
    launched("--batch 8 --lr 0.1 --steps 100 --fold 1 --seed 20", stop_at=1)
    (saved,) = read_trainers("run/checkpoints")
    monkeypatch.setattr(READS, "arguments", tuple(arguments.split()))
    found = other_arguments(saved, replace(saved.identity, world_size=world_size))
    assert [one.name for one in found.arguments] == differing


@loops
def test_an_option_that_points_into_the_output_folder_is_left_out(loop):
    script(loop=loop)
    launched(stop_at=2)
    assert launched("--resume other/2.pt").differs == "--resume other/2.pt (new)"
    assert launched("--resume out/2.pt", stop_at=4).trained == [2, 3]
    assert launched("--resume out/4.pt").trained == [4, 5]
    assert history() == []


# ---- configuration files


@loops
def test_an_edited_added_or_removed_configuration_file_counts(loop):
    script("config = [one.read_text() for one in Path('conf').glob('*.yaml')]", loop=loop)
    write("conf/a.yaml", "gain: 1")
    launched(stop_at=2)
    write("conf/a.yaml", "gain: 1  # a comment")
    assert launched().differs == "the file conf/a.yaml has changed"
    os.unlink("conf/a.yaml")
    assert launched().differs == "the file conf/a.yaml has changed"
    write("conf/a.yaml", "gain: 1")
    write("conf/local.yaml", "gain: 2")
    assert launched().differs == "the file conf/local.yaml has changed"
    os.rename("conf/local.yaml", "conf/unread.json")
    assert launched().outcome == CONTINUED


@pytest.mark.parametrize(
    ("name", "parts", "arguments"),
    [
        ("a.json", {"set_up": "json.load(open('a.json'))"}, ""),
        ("a.toml", {"set_up": "open(b'a.toml', 'rb').read()"}, ""),
        ("a.json", {"before_loop": "json.load(open('a.json'))"}, ""),
        ("out/a.json", {"set_up": "json.load(open(others[-1]))"}, "--config out/a.json"),
        ("../a.json", {"set_up": "json.load(open('../a.json'))"}, ""),
        ("a.py", {"set_up": "exec(open('a.py').read())"}, ""),
        ("a.py", {"set_up": "import runpy; runpy.run_path('a.py')"}, ""),
        (
            "a.py",
            {
                "set_up": "from importlib import util\n"
                "spec = util.spec_from_file_location('own_config', 'a.py')\n"
                "spec.loader.exec_module(util.module_from_spec(spec))"
            },
            "",
        ),
        ("a.args", {}, "@a.args"),
        (".env", {"set_up": "os.environ['MY_GAIN'] = Path('.env').read_text()"}, ""),
    ],
    ids=["text", "bytes", "late", "output", "outside", "exec", "runpy", "importlib", "@", "dotenv"],
)
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_finished_run_is_not_the_result_of_an_edited_file(name, parts, arguments):
    script(**parts, at_end=SAVES)
    write(name, "1")
    launched(arguments)
    write(name, "2")
    refused = launched(arguments)
    assert refused.differs.endswith(f"{Path(name).name} has changed")
    assert "give this launch another output folder" in refused.refusal
    assert "from step 0, which overwrites that output:" in refused.refusal
    write(name, "1")
    assert launched(arguments).outcome == COMPLETE


def test_credentials_hidden_folders_and_what_a_step_reads_are_no_inputs():
    names = "secrets.yaml", ".cache/index.json", "sample.json"
    reads = [f"Path('{name}').read_text()" for name in names]
    script("\n".join(reads[:2]), in_step=reads[2])
    outcomes = []
    for text, stop_at in (("1", 2), ("2", None)):
        for name in names:
            write(name, text)
        outcomes.append(launched(stop_at=stop_at).outcome)
    assert outcomes == [NEW, CONTINUED]


def test_a_file_that_the_job_script_generates_may_have_the_jobs_id_and_token():
    script(READS_CONFIG)
    write("conf/a.yaml", "name: job-4101\nhf_token: a\ngain: 1")
    launched(stop_at=2, SLURM_JOB_ID="4101")
    write("conf/a.yaml", "name: job-4102\nhf_token: b\ngain: 2")
    assert launched(SLURM_JOB_ID="4102").outcome == REFUSED
    write("conf/a.yaml", "name: job-4103\nhf_token: c\ngain: 1")
    assert launched(SLURM_JOB_ID="4103").outcome == CONTINUED


REWRITES = (
    "write = Path('a.json').write_text; write(json.dumps(json.loads(Path('a.json').read_text())))"
)


@pytest.mark.parametrize(
    "parts",
    [{"set_up": REWRITES}, {"set_up": REWRITES, "loop": TRAINER}, {"before_loop": REWRITES}],
    ids=["Session", "trainer", "after the Session"],
)
def test_a_file_that_the_script_rewrites_counts_once_the_user_edits_it(parts):
    script(**parts, at_end=SAVES)
    write("a.json", '{"gain":   1}')
    launched(stop_at=2)
    assert [launched().outcome for _ in range(2)] == [CONTINUED, COMPLETE]
    write("a.json", '{"gain":   2}')
    assert [launched().differs for _ in range(2)] == ["the file a.json has changed"] * 2


@loops
def test_a_requeue_records_the_edit_of_a_file_that_the_script_rewrites(loop):
    script(REWRITES, loop=loop)
    write("a.json", '{"gain":   1}')
    launched(stop_at=2, by_hand=False)
    write("a.json", '{"gain":   2}')
    assert launched().outcome == CONTINUED
    assert history() == ["the first 2 steps had other settings (the file a.json)"]


# ---- the run's own files


def own_log(path):
    return {
        "set_up": f"path = Path({path!r})\npath.parent.mkdir(exist_ok=True)\n"
        "log = json.loads(path.read_text()) if path.exists() else []",
        "in_step": "log.append(step); path.write_text(json.dumps(log))",
    }


COUNTS_LAUNCHES = """
path = Path("launches.json")
Path("new.tmp").write_text(str(int(path.read_text()) + 1 if path.exists() else 1))
os.replace("new.tmp", path)
"""
OWN_FILES = {
    "a log in the output folder": own_log("out/log.json"),
    "a log beside the script": own_log("log.json"),
    "a log in another folder": own_log("logs/log.json"),
    "a file that is replaced": {"set_up": COUNTS_LAUNCHES},
    "a cache": {
        "set_up": "if Path('cache.json').exists(): Path('cache.json').read_text()\n"
        f"else: {READS_CONFIG}; Path('cache.json').write_text(config)"
    },
    "an older checkpoint": {
        "set_up": "if os.path.exists('out/a.pt'): model.load_state_dict(torch.load('out/a.pt'))",
        "in_step": "if step % 2: torch.save(model.state_dict(), 'out/a.pt')",
    },
    "an older checkpoint beside the script": {
        "set_up": "if os.path.exists('a.pt'): model.load_state_dict(torch.load('a.pt'))",
        "in_step": "if step % 2: torch.save(model.state_dict(), 'a.pt')",
    },
    "an older checkpoint from safetensors": {
        "set_up": "from safetensors.torch import load_file, save_file\npath = 'out/a.safetensors'\n"
        "if os.path.exists(path): model.load_state_dict(load_file(path))",
        "in_step": "if step % 2: save_file(model.state_dict(), path)",
    },
}


@loops
@pytest.mark.parametrize("kind", OWN_FILES)
def test_an_unchanged_command_continues_although_the_script_reads_its_own_files(kind, loop):
    script(**OWN_FILES[kind], loop=loop)
    write("conf/a.yaml", "gain: 1")
    outcomes = [launched(stop_at=stop_at).outcome for stop_at in (2, 4, None, None, None)]
    assert outcomes == [NEW, CONTINUED, CONTINUED, COMPLETE, COMPLETE]
    assert history() == []


@loops
def test_what_a_refused_launch_has_written_is_no_edit(loop):
    script(COUNTS_LAUNCHES, loop=loop)
    launched(stop_at=2)
    assert launched("--typo").differs == "--typo (new)"
    assert launched().outcome == CONTINUED


# ---- source files

IMPORTS = {
    "at the top": {"set_up": "import own_loss"},
    "in a package": {"set_up": "import own_package.loss"},
    "in the first step": {"in_step": "import own_loss"},
    "lazily": {"set_up": "lazy import own_loss", "in_step": "own_loss.GAIN"},
    "in a later step": {"in_step": "if step == 4: import own_loss"},
}


@pytest.mark.parametrize("how", IMPORTS)
def test_an_edit_of_an_imported_module_counts(how):
    name = "own_package/loss.py" if how == "in a package" else "own_loss.py"
    script(**IMPORTS[how], at_end=SAVES)
    write(name, "GAIN = 1")
    launched(stop_at=2)
    assert launched().outcome == CONTINUED
    write(name, "GAIN = 2.0")
    assert launched().differs == f"the source file {name} has changed"
    write(name, "GAIN = 1")
    write("own_unused.py", "GAIN = 3")
    assert launched().outcome == COMPLETE


@loops
def test_a_requeue_after_an_edit_continues_and_records_it(loop):
    script("# a comment", loop=loop)
    launched(stop_at=2, by_hand=False)
    script("# another comment", loop=loop)
    assert [launched().outcome for _ in range(2)] == [CONTINUED, COMPLETE]
    assert history() == ["the first 2 steps had other code (the source file train.py)"]


def test_a_frozendict_counts_by_its_source_and_not_as_state():
    def with_gain(gain):
        keeps = "session.state.setdefault('seen', frozendict())"
        counts = "session.state['seen'] = frozendict(step=step)"
        script(f"CONFIG = frozendict(gain={gain})", before_loop=keeps, in_step=counts, at_end=SAVES)

    with_gain(1)
    outcomes = [launched(stop_at=stop_at).outcome for stop_at in (2, None, None)]
    assert (outcomes, history()) == ([NEW, CONTINUED, COMPLETE], [])
    with_gain(2.0)
    assert launched().differs == "the source file train.py has changed"


@pytest.mark.parametrize("start", [launched, plain])
def test_a_moved_project_has_the_same_inputs(start, monkeypatch):
    script(f"import own_loss\n{READS_CONFIG}", at_end=SAVES)
    write("own_loss.py", "GAIN = 1")
    write("conf/a.yaml", "gain: 1")
    start(stop_at=3)
    for name, outcome in (("moved", CONTINUED), ("again", COMPLETE)):
        old = Path.cwd()
        monkeypatch.chdir(shutil.copytree(old, old.with_name(name)))
        shutil.rmtree(old)
        assert start().outcome == outcome
    assert history() == []
    write("conf/a.yaml", "gain: 2")
    assert start().differs == "the file conf/a.yaml has changed"


# ---- variables

READS_GAIN = {
    "by a literal name": {"set_up": "os.environ.get('MY_GAIN')"},
    "by a computed name": {"set_up": "os.getenv('MY_' + 'gain'.upper())"},
    "by a test": {"set_up": "'MY_' + 'gain'.upper() in os.environ"},
    "in a step": {"in_step": "os.getenv('MY_GAIN')"},
    "in a module that a step imports": {"in_step": "import own_loss"},
    "in a configuration file": {"set_up": READS_CONFIG},
}


@pytest.mark.parametrize("how", READS_GAIN)
def test_a_variable_that_the_script_reads_counts(how):
    script(**READS_GAIN[how])
    write("conf/a.yaml", "gain: ${oc.env:MY_GAIN}")
    write("own_loss.py", "import os\nGAIN = os.getenv('MY_GAIN')")
    launched(stop_at=2, MY_GAIN="1")
    assert launched(MY_GAIN="2").differs == "the variable MY_GAIN is 2, and was 1"
    assert launched().differs == "the variable MY_GAIN is not set, and was 1"
    assert launched(MY_GAIN="1", MY_UNREAD="1").outcome == CONTINUED


def test_the_jobs_variables_are_left_out_but_not_its_task_index():
    names = "SLURM_JOB_ID", "SLURM_NODELIST", "NCCL_DEBUG", "DB_HOST", "HF_TOKEN", "WANDB_API_KEY"
    reads = f"[os.getenv(name) for name in {(*names, 'SLURM_ARRAY_TASK_ID')}]"
    script(f"{reads}\ncopies = os.environ.copy(), dict(os.environ.items())")
    first, second = (dict.fromkeys((*names, "MY_UNREAD"), value) for value in ("4101", "4102"))
    launched(stop_at=2, **first)
    differs = launched(**second, SLURM_ARRAY_TASK_ID="1").differs
    assert differs == "the variable SLURM_ARRAY_TASK_ID is 1, and was not set"
    assert launched(**second).outcome == CONTINUED


def test_a_variable_that_the_script_sets_itself_is_no_input():
    script("os.environ['MY_RUN'] = os.urandom(4).hex()\nname = os.environ['MY_RUN']")
    outcomes = [launched(stop_at=stop_at).outcome for stop_at in (2, None, None)]
    assert outcomes == [NEW, CONTINUED, COMPLETE]


def test_a_function_that_reads_a_variable_compiles_whole_during_the_set_up():
    script(
        "@torch.compile(fullgraph=True, backend='eager')\n"
        "def scaled(x): return x * float(os.environ.get('MY_GAIN', '1'))\n"
        "assert scaled(torch.ones(())) == float(os.environ['MY_' + 'gain'.upper()])"
    )
    assert launched(stop_at=2, MY_GAIN="2").outcome == NEW


def test_no_text_of_an_argument_a_variable_or_a_file_is_stored():
    script(f"{READS_CONFIG}\nos.getenv('MY_LOGIN'), os.getenv('HF_TOKEN')")
    write("conf/a.yaml", "login: MADEUPa")
    for letter, stop_at, run in (("b", 2, "auto"), ("c", None, "continue")):
        secret = f"MADEUP{letter}"
        arguments = f"{secret} --db {secret} --token {secret} -p{secret} --key {secret}=1"
        launched(arguments, stop_at=stop_at, run=run, MY_LOGIN=secret, HF_TOKEN=secret)
    (stored,) = json.loads(Path("run/checkpoints/trainers.json").read_text())
    assert "MY_LOGIN" in stored["identity"]["inputs"]["variables"]
    assert stored["changes"]
    assert not leaks(Path("run/checkpoints"), any_mode=True)


# ---- without the launcher


def test_a_plain_session_compares_its_arguments_sources_variables_and_named_files():
    script(f"import own_loss\n{READS_CONFIG}\nPath(others[1]).read_text()\nos.getenv('MY_GAIN')")
    texts = {"own_loss.py": "GAIN = 1", "conf/a.yaml": "gain: 1", "b.yaml": "gain: 1"}
    for name, text in texts.items():
        write(name, text)
    plain("--config b.yaml")
    for name, text in texts.items():
        write(name, f"{text}.5")
        assert plain("--config b.yaml").differs.endswith(f"file {name} has changed")
        write(name, text)
    assert plain("--config b.yaml --log_every 2").differs == "--log_every is 2, and was not set"
    assert plain("--config b.yaml", MY_GAIN="2").differs.startswith("the variable MY_GAIN is 2")
    assert plain("--config b.yaml --hf_token x").outcome == COMPLETE


# Without the launcher, ftrain does not see the set-up rewrite a file or load a checkpoint.
@pytest.mark.parametrize("kind", [one for one in OWN_FILES if "log" in one or "cache" in one])
def test_a_plain_session_that_reads_its_own_files_has_the_same_inputs(kind):
    script(**OWN_FILES[kind])
    write("conf/a.yaml", "gain: 1")
    outcomes = [plain(stop_at=stop_at).outcome for stop_at in (3, None, None, None)]
    assert (outcomes, history()) == ([NEW, CONTINUED, COMPLETE, COMPLETE], [])


HYDRA = f"""
import hydra

@hydra.main(os.path.abspath("conf"), "main")
def main(config):
    {SESSION}

main()
"""


@pytest.mark.parametrize("start", [launched, plain])
def test_the_files_of_hydras_groups_count(start):
    pytest.importorskip("hydra")
    script(loop=HYDRA)
    quiet = "  - override hydra/job_logging: none\n  - override hydra/hydra_logging: none"
    write("conf/main.yaml", f"defaults:\n  - loss: plain\n  - _self_\n{quiet}\noutput_dir: out")
    write("conf/loss/plain.yaml", "gain: 1")
    write("out/model.pt", "")
    assert [start(HYDRA_FULL_ERROR="1").outcome for _ in range(2)] == [NEW, COMPLETE]
    write("conf/loss/plain.yaml", "gain: 2")
    assert start(HYDRA_FULL_ERROR="1").differs == "the file conf/loss/plain.yaml has changed"


def test_a_configuration_in_the_run_directory_counts():
    write("run/a.yaml", "gain: 1")
    script("Path('run/a.yaml').read_text()")
    launched(stop_at=3)
    assert launched(stop_at=4).outcome == CONTINUED
    write("run/a.yaml", "gain: 2")
    assert launched().differs == "the file run/a.yaml has changed"


def test_a_default_configuration_that_a_killed_script_has_written_counts_from_then_on():
    script("os.path.exists('a.yaml') or Path('a.yaml').write_text('1'); open('a.yaml').close()")
    launched(stop_at=2)
    outputs = Outputs.read("run/checkpoints")
    replace(outputs, written=dict.fromkeys(outputs.written, "")).write(Path("run/checkpoints"))
    assert launched(stop_at=4).outcome == CONTINUED
    write("a.yaml", "2")
    assert launched().differs == "the file a.yaml has changed"


@pytest.mark.parametrize(
    ("origin", "outcome"),
    [
        ({"dir_info": {}}, NEW),
        ({"vcs_info": {"vcs": "git"}}, NEW),
        ({"archive_info": {}}, COMPLETE),
    ],
)
def test_a_package_that_is_installed_from_the_users_folder_counts(origin, outcome):
    def install(gain):
        write("site-packages/own_package/__init__.py", f"GAIN = {gain}")
        write("site-packages/own-1.dist-info/direct_url.json", json.dumps(origin))
        write("site-packages/own-1.dist-info/INSTALLER", "pip")
        write("site-packages/own-1.dist-info/RECORD", f"own_package/__init__.py,sha256={gain},8")
        built_from_source.cache_clear()

    script("import sys; sys.path.append(os.path.abspath('site-packages')); import own_package")
    install(1)
    launched()
    assert launched().outcome == COMPLETE
    install(2)
    assert launched().outcome == outcome


@pytest.mark.parametrize("pattern", ["samples/{}.json", "own_package/{0}/model{0}.py"])
def test_many_other_files_leave_room_for_the_configuration(pattern):
    for number in range(FILES_MAX):
        write(name := pattern.format(number), "")
        Path(name).with_name("__init__.py").touch()
    write("conf/a.yaml", "gain: 1")
    script(f"for n in range({FILES_MAX}): open('{pattern}'.format(n)).close()\n{READS_CONFIG}")
    launched(stop_at=3)
    write("conf/a.yaml", "gain: 2")
    assert launched().differs == "the file conf/a.yaml has changed"


@pytest.mark.parametrize(
    ("set_up", "arguments"),
    [
        ("exec(Path(others[0]).read_text())", "configs/a.py"),
        ("import runpy; runpy.run_path('configs/a.py')", ""),
    ],
)
def test_a_python_configuration_inside_a_package_counts(set_up, arguments):
    write("configs/__init__.py", "")
    write("configs/a.py", "gain = 1")
    script(set_up)
    launched(arguments, stop_at=3)
    write("configs/a.py", "gain = 2")
    assert launched(arguments).differs == "the file configs/a.py has changed"
