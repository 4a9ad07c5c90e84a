"""The user's own config files: composition, forms of the same file, and mistakes."""

import shlex
import shutil
from dataclasses import replace
from pathlib import Path

import hydra
import msgspec
import pytest
from omegaconf import OmegaConf

from ftrain.comms.errors import ConfigError, UsageError
from ftrain.configs.parser.keys import with_stored_keys
from ftrain.configs.parser.resolve import changed_keys, resolve, to_overrides
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.cli import commands
from ftrain.launch.supervisor.options import parse_launch

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/me")


def write(name, content):
    path = Path("conf", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())


def load(command="--config-dir conf"):
    request = parse_launch(shlex.split(command))
    return resolve(request.overrides, request.user_config)


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    ["", "site=big", "+experiment=long", "+experiment=long site=small faults.seed=9", "~site"],
)
def test_composition_equals_that_of_plain_hydra(overrides, tmp_path, monkeypatch):
    monkeypatch.setenv("SCRATCH", "/scratch")
    write("base.yaml", "faults: {seed: 3}\nlaunch: {max_restarts: 9, run_id: base}")
    write(
        "config.yaml",
        "defaults: [base, {site: small}, {optional local: me}, _self_, {checkpoint: often}]\n"
        "launch:\n  run_id: run-${faults.seed}\n  run_dir: ${oc.env:SCRATCH}/${.run_id}\n"
        "checkpoint: {keep_last: 4, keep_every: 50}",
    )
    write("site/small.yaml", "# @package launch\nnproc_per_node: 2\nrun_id: small")
    write("site/big.yaml", "# @package _global_\nlaunch: {nproc_per_node: 8, max_restarts: 20}")
    write("checkpoint/often.yaml", "every_steps: 5\nkeep_last: ${launch.max_restarts}")
    write("checkpoint/rare.yaml", "defaults: [often]\nevery_steps: 500")
    write(
        "experiment/long.yaml",
        "# @package _global_\ndefaults: [override /checkpoint: rare, override /site: big]\n"
        "faults: {seed: 4}",
    )
    with hydra.initialize_config_dir(str(tmp_path / "conf")):
        tree = OmegaConf.to_container(hydra.compose("config", overrides.split()), resolve=True)
    assert load(f"--config-dir conf {overrides}") == msgspec.convert(
        with_stored_keys(tree), FtrainConfig
    )


def test_the_examples(monkeypatch):
    monkeypatch.setenv("RUNS", "/runs")
    shutil.copytree(ROOT / "examples/conf", "conf")
    config = load("-cd conf +experiment=drill checkpoint=shared_disk")
    assert config.launch.run_dir == "/runs/drill"
    assert config.checkpoint.dir == "/home/me/checkpoints/drill"
    assert (config.checkpoint.every_s, config.checkpoint.bytes_per_s_max) == (1800, 2e8)
    assert [(f.kind, f.at_step) for f in config.faults.schedule] == [("sigkill", 5)]
    config = load("-cd conf faults=flaky_cluster vars.name=007")
    assert config.launch.run_dir == "/runs/007"
    assert [fault.mtbf_s for fault in config.faults.schedule] == [60, 300]


@pytest.mark.parametrize(
    "command",
    [
        "--config-dir conf/app/yaml --config-name été",
        "--config-path=conf/app/yaml -cn été.yml",
        "-cp yaml -cn été conf/app/train.py",
        "-cd conf -cn app/yaml/été",
        "--config-name conf/app/yaml/été.yml",
    ],
)
def test_ways_to_name_a_file(command):
    write("app/yaml/été.yml", "faults: {seed: 5}")
    assert changed_keys(load(command)) == {"faults.seed": 5}


def test_printed_configuration_is_valid_input_and_the_command_line_wins(capsys):
    overrides = [
        *("faults=chaos", "faults.kind=snapshot_manager", "launch.tee=1:3", "launch.run_id=007"),
        *("checkpoint.verify=off", "launch.preload=[a,b]", "snapshot.rack=null", "launch.nnodes=2"),
        *(r"launch.role=é 'a' \b \${x}" + "\\", "snapshot.slots=4", "detection.poll_s=1e-5"),
    ]
    assert commands.main(["launch", "--cfg", "job", *overrides]) == 0
    write("config.yaml", capsys.readouterr().out)
    config = load()
    assert config == resolve(overrides) == resolve(to_overrides(config))
    assert config.launch.role == "é 'a' \\b ${x}\\"
    changed = load("-cd conf snapshot=off faults=none --run-id new --standalone")
    assert changed.snapshot == replace(config.snapshot, enabled=False)
    assert not changed.faults.schedule
    assert (changed.launch.run_id, changed.launch.nnodes) == ("new", 1)


CLEAN = "# @package _global_\n# réglages\nsnapshot: off\nlaunch:\n  run_id: 007\n  tee: 1:3\n"
FORMS = {
    "clean": CLEAN,
    "windows": "\ufeff" + CLEAN.replace("\n", "\r\n"),
    "utf-16": CLEAN.encode("utf-16"),
    "old mac": CLEAN.replace("\n", "\r"),
    "title": "---\n# title\n" + CLEAN,
    "false": CLEAN.replace("off", "false"),
    "empty group": CLEAN + "events:\n",
    "anchor": CLEAN.replace("launch:", "vars: &a") + "launch: {<<: *a}",
}


@pytest.mark.parametrize("form", FORMS)
def test_forms_of_one_file(form):
    write("config.yaml", "snapshot: {enabled: true}")
    write("experiment/é.yml", FORMS[form])
    expected = {"snapshot.enabled": False, "launch.run_id": "007", "launch.tee": "1:3"}
    assert changed_keys(load("-cd conf +experiment=é")) == expected


@pytest.mark.parametrize(
    "text", ["snapshot: off", "defaults: [snapshot: off]", "defaults: [override snapshot: no]"]
)
def test_a_file_chooses_and_the_command_line_chooses_again(text):
    write("config.yaml", text)
    assert changed_keys(load()) == {"snapshot.enabled": False}
    assert load("-cd conf snapshot=default") == FtrainConfig()


def test_units_and_environment_variables(monkeypatch):
    monkeypatch.setenv("RANKS", "4")
    values = {
        "launch.nproc_per_node": ("${oc.env:RANKS}", 4),
        "launch.run_dir": ("~/runs", "/home/me/runs"),
        "checkpoint.every_s": ("1h30m", 5400),
        "checkpoint.bytes_per_s_max": ("1.5 GB/s", 1.5e9),
        "snapshot.barrier_s_max": ("500ms", 0.5),
        "snapshot.chunk_bytes": ("8MiB", 8 << 20),
        "snapshot.rehash": ("off", False),
        "events.bytes_max": ("200MB", 200_000_000),
        "store.lease_s": ("5m", 300),
    }
    config = resolve([f"{key}={text}" for key, (text, _) in values.items()])
    assert changed_keys(config) == {key: value for key, (_, value) in values.items()}


@pytest.mark.parametrize("folder", ["~", "$SCRATCH"])
def test_a_run_in_a_directory_with_an_unexpanded_name_is_still_found(folder):
    Path(folder, "run").mkdir(parents=True)
    assert load(f"--run-dir={folder}/run").launch.run_dir == f"{folder}/run"


@pytest.mark.parametrize("nodes", ["nnodes", "local_nodes"])
def test_a_file_takes_the_values_that_options_take(nodes):
    values = {nodes: "2:4", "nproc_per_node": "cpu", "rdzv_endpoint": "host0"}
    values |= {"duplicate_stdout_filters": "loss,a,,b"}
    write("config.yaml", "launch:\n" + "".join(f"  {k}: {v}\n" for k, v in values.items()))
    config = load()
    assert config == load(" ".join(f"--{key}={value}" for key, value in values.items()))
    assert (config.launch.min_nodes, config.launch.rdzv_endpoint) == (2, "host0:29400")
    assert load(f"-cd conf --{nodes}=3").launch.min_nodes == 0


def test_etcd_endpoints_as_a_list_or_as_urls():
    write("config.yaml", "store:\n  ca: ca.pem\n  endpoints:\n  - https://a:1/\n  - '[::1]'")
    assert load().store.endpoints == "a:1,[::1]:2379"
    assert load("-cd conf store.endpoints=[a:1,b]").store.endpoints == "a:1,b:2379"
    assert load("store.endpoints=http://a:1,http://[::1]:2").store.endpoints == "a:1,[::1]:2"


ALIASES = "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(9))
DOUBLING = "".join(f"a{n + 1}: ${{a{n}}}${{a{n}}}\n" for n in range(40))
MISTAKES = [
    ("launch:\n  nproc: 2", ":2: .*did you mean 'launch.nproc_per_node'"),
    ("chekpoint:\n  keep_last: 2", ":1: .*did you mean 'checkpoint'"),
    ("launch.nnodes: 2", ":1: .*indent the key under `launch:`"),
    ("launch:\n\tnnodes: 2", ":2: .*tab"),
    ("seed: 1\nseed: 2", ":2: duplicate key 'seed', first on line 1"),
    ("faults: {seed: x}", ":1: faults.seed must be a whole number"),
    ("launch:\n  nnodes: 1.000", ":2: launch.nnodes must be a whole number"),
    ("launch:\n  nnodes: 0", ":2: launch.nnodes must be at least 1"),
    ("launch:\n  run_id: ???", ":2: .*Missing mandatory value"),
    ("launch:\n  run_id: ${oc.env:NOT_SET}", ":2: .*'NOT_SET' not found"),
    ("launch:\n  run_id: ${a", ": launch.run_id"),
    ("launch:\n  preload: {a: b}", ":2: launch.preload must be a list"),
    (b"launch:\n  run_id: \xe9", ":2: .*UTF-8"),
    (CLEAN.replace("\n", "\r\n").encode("cp1252"), ":2: .*not valid UTF-8: save the file as"),
    (CLEAN.encode("utf-16") + b"a", ":7: .*not valid UTF-16"),
    ("vars: 1".encode("utf-16-le"), ":1: .*save the file as UTF-8"),
    ("vars: 1".encode("utf-32"), ":1: .*control character.*UTF-8"),
    ("# é\rvars: 1\r\x07", ":3: remove the control character"),
    ("\ufeff\xa0vars: 1", ":1: replace the non-breaking space"),
    ("events:\n  bytes_max: 200Mb", ":2: .*like 200MB"),
    ("detection:\n  hang_s: 5MB", ":2: .*like 500ms"),
    ("vars: 1\nsnapshot: of", ":2: .*did you mean 'off'"),
    ("defaults:\n- _self_\n- faults: chaoss", ":3: .*did you mean 'chaos'"),
    ("defaults:\n- fault: chaos", ":2: .*did you mean 'faults'"),
    ("defaults:\n- override fault: chaos", ":1: .*did you mean 'faults'"),
    ("defaults:\n  faults: chaos", ":1: defaults must be a list"),
    ("defaults: [config]", ": .*cycle"),
    ("faults:\n  kind: sigkil", ":2: .*did you mean 'sigkill'"),
    ("faults:\n  kind: exit\n  at_step: x", ":3: faults.at_step must be"),
    ("faults:\n  schedule:\n  - {kind: exit, at_stp: 1}", ":3: .*did you mean 'at_step'"),
    ("faults:\n  schedule:\n  - {kind: exit, at_step: 1, at_s: 1}", ":3: .*at_step and at_s"),
    ("seed: !!python/name:os.getcwd", ":1: the YAML tag"),
    ("seed:\xa01", ":1: .*non-breaking space"),
    ("launch:\n  run_dir: runs/${name}\nname:", ":2: .*uses name, which has no value"),
    ("launch:\n  run_dir: runs/${vars.name}\nvars:", ":2: .*uses vars.name, which has no value"),
    ("checkpoint:\n  dir: s3://bucket/run", ":2: .*not a s3:// URI.*checkpoint.remote=URI"),
    ("launch:\n  run_dir: $SCRATCH/run", r":2: .*\$SCRATCH, .*write \${oc.env:SCRATCH}"),
    ("launch:\n  log_dir: logs-$(POD)", r":2: .*write \${oc.env:POD}"),
    ("checkpoint:\n  remote: s3://bucket/$RUN", r":2: .*write \${oc.env:RUN}"),
    ("launch:\n  run_dir: ${HOME}/run", r":2: .*write \${oc.env:HOME}"),
    ("launch:\n  role: " + "${oc.env:X," * 330 + "a" + "}" * 330, ".*nested too deeply"),
    ("launch:\n  nnodes: 4:2", ":2: .*the smaller number first"),
    ("launch:\n  nnodes: 2:4\n  min_nodes: 3", ":2: .*sets launch.min_nodes"),
    ("store:\n  endpoints: https://a:2379", ":2: .*set store.ca"),
    ("store:\n  endpoints: [http://a]\n  ca: ca.pem", ":2: .*leave store.ca out"),
    ("store:\n  endpoints: http://me:pw@a:2379", ":2: store.endpoints has 'a:2379': .*password"),
    ("- seed", ":1: a config consists of"),
    ("#" * 300_000, " is over 256 KiB"),
    ("seed: " + "[" * 100_000, ":1: .*16 levels"),
    ("seed: &a [*a]", ":1: .*16 levels"),
    ("a0: &a0 x\n" + ALIASES, r":\d+: .*10000 values"),
    ("launch:\n  run_id: ${a40}\na0: x\n" + DOUBLING, ":2: .*2000 lookups"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("text", "message"), MISTAKES, ids=[message for _, message in MISTAKES])
def test_a_mistake_names_the_file_and_line(text, message):
    write("config.yaml", text)
    with pytest.raises(ConfigError, match=rf"^conf/config\.yaml{message}[^\n]*$"):
        load()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("-cd nowhere", "no config directory"),
        ("-cd conf", "it has main: choose one with --config-name"),
        ("-cd conf -cn mian", "did you mean 'main'"),
        ("-cd conf +experiment=lung", "did you mean 'long'"),
        ("-cd conf -cn main +experimnt=long", "did you mean 'experiment'"),
        ("-cd conf experiment=long", r"use \+experiment=long"),
        ("-cd conf +experiment=long", "long.yaml:1: .*@package _global_"),
        ("-cd conf -cn main launch.nnodes=0", "^launch.nnodes must"),
        ("-cn conf/faults/empty", "empty.yaml is empty"),
        ("--config-name=", "non-empty"),
    ],
)
def test_mistakes_on_the_command_line(command, message):
    write("faults/empty.yaml", "")
    write("main.yaml", "launch: {nnodes: 1}")
    write("experiment/long.yaml", "launch: {nnodes: 1}")
    with pytest.raises((ConfigError, UsageError), match=message):
        load(command)
