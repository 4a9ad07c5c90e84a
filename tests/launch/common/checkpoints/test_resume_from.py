"""``--resume-from`` and ``--resume-args``: the options, the matches and the arguments."""

import os
import time
from pathlib import Path

import pytest

from ftrain.comms.errors import FtrainError, UsageError
from ftrain.configs.parser.resolve import resolve, to_overrides, to_yaml
from ftrain.configs.schema import LaunchConfig
from ftrain.launch.common.checkpoints import own_checkpoints
from ftrain.launch.common.checkpoints.own_checkpoints import (
    find_matches,
    require_same_files,
    resume_arguments,
)
from ftrain.launch.coordinator.features.own_checkpoints import choose_checkpoint
from ftrain.launch.supervisor.options import parse_launch
from ftrain.launch.worker.import_checks import ImportEffects, watch_arguments
from ftrain.recovery.protocol.membership.script_progress import ScriptProgress


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*names):
    """Oldest first."""
    for second, path in enumerate(map(Path, names)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("weights")
        os.utime(path, (second, second))
        os.utime(path.parent, (second, second))


def settings(pattern, arguments="{path}"):
    return LaunchConfig(resume_from=pattern, resume_args=arguments)


def configured(*tokens):
    request = parse_launch([*tokens, "train.py"])
    return resolve(request.overrides, request.user_config)


@pytest.mark.parametrize(
    ("pattern", "written", "newest_first"),
    [
        ("*.pt", "10.pt 9.pt", "10.pt 9.pt"),
        ("*.pt", "10.pt 9.pt last.pt", "last.pt 10.pt 9.pt"),
        ("*.pt", "last.pt 9.pt 10.pt", "10.pt 9.pt last.pt"),
        ("*", "e2-s200 e1-s100", "e2-s200 e1-s100"),
        ("*", "job9-s100 job3-s200", "job3-s200 job9-s100"),
        ("*", "loss2.91.pt loss1.05.pt", "loss1.05.pt loss2.91.pt"),
        ("*", "step_900 epoch_1", "epoch_1 step_900"),
        ("out/*/", "out/10/a out/9/a out/log", "out/10 out/9"),
        ("**/*.pt", "a/1.pt a/.ftrain-saving-0/2.pt", "a/1.pt"),
        ("none/*.pt", "1.pt", ""),
    ],
)
def test_the_order_of_matches(pattern, written, newest_first):
    write(*written.split())
    assert [one.path for one in find_matches(settings(pattern))] == newest_first.split()


@pytest.mark.parametrize(
    ("pattern", "name", "arguments", "words"),
    [
        (
            "*/*",
            "a b/{step}'; $(c) 7",
            "--from={path} 'x y'",
            ["--from=a b/{step}'; $(c) 7", "x y"],
        ),
        ("{a,b}/*", "{a,b}/m_000030.pt", "{step} {k:{step}}", ["30", "{k:30}"]),
        ("d12/*/done", "d12/step_40/done", "{step}", ["40"]),
        ("*", "gpt2_8.h5", "{step}", ["8"]),
        ("*", "-r\\1", "{path}", ["./-r\\1"]),
    ],
)
def test_the_arguments(pattern, name, arguments, words):
    write(name)
    launch = configured("--resume-from", pattern, "--resume-args", arguments).launch
    assert list(resume_arguments(launch, find_matches(launch)[0])) == words


def test_only_matches_with_other_arguments_are_fallbacks():
    write("model_1.pt", "optim_1.pt", "model_2.pt", "optim_2.pt", "best.pt")
    assert [one.step for one in find_matches(settings("*", "{step}"))] == ["2", "1"]
    assert len(find_matches(settings("*", "--resume"))) == 1


@pytest.mark.parametrize(
    ("name", "pattern", "cause"),
    [
        ("d12/last.pt", "d12/*", "d12/last.pt has no number"),
        ("out", "out/*", "out can't be read"),
        ("1\udcff", "*", "not UTF-8"),
    ],
    ids=range(3),
)
def test_what_can_not_be_matched_is_no_new_run(name, pattern, cause):
    write(name)
    with pytest.raises(FtrainError, match=cause):
        choose_checkpoint(settings(pattern, "{step}"), ScriptProgress(), "run")


def test_a_failed_checkpoint_is_tried_again_once_all_have_failed_or_it_is_rewritten():
    write("1.pt", "2.pt")
    failed = ()
    for _ in range(3):
        failed += choose_checkpoint(settings("*"), ScriptProgress(failed=failed), "run")[:1]
    assert [(f.path, f.has_older) for f in failed] == [("2.pt", 1), ("1.pt", 0), ("2.pt", 1)]
    Path("2.pt").touch()
    assert choose_checkpoint(settings("*"), ScriptProgress(failed=failed), "run")[0].path == "2.pt"


@pytest.mark.parametrize(
    ("first", "change", "cause"),
    [
        (["1.pt", "2.pt"], lambda: os.remove("2.pt"), "2.pt can't be read here"),
        (["1.pt"], lambda: Path("1.pt").write_text("Weights"), "1.pt has other contents"),
        (["1.pt"], lambda: write("2.pt"), "2.pt here, and the coordinator's host has 1.pt"),
        ([], lambda: write("2.pt"), "host has no match"),
    ],
)
def test_a_host_with_other_files(monkeypatch, first, change, cause):
    monkeypatch.setattr(own_checkpoints, "_VISIBLE_TIMEOUT_S", 0)
    write(*first)
    chosen, _ = choose_checkpoint(settings("*"), ScriptProgress(), "run")
    require_same_files(settings("*"), chosen, time.time_ns())
    change()
    with pytest.raises(UsageError, match=cause):
        require_same_files(settings("*"), chosen, time.time_ns())


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["", "--resume", "null", "'a' \"{path}\" 'b'", "x=${out}/{step},[y]"]
)
def test_the_options_stay_text(text):
    config = configured("--resume-from=[0-9]*", "--resume-args", text)
    assert (config.launch.resume_from, config.launch.resume_args) == ("[0-9]*", text)
    Path("saved.yaml").write_text(to_yaml(config))
    assert resolve(to_overrides(config)) == configured("--config-name=saved.yaml") == config


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tokens", "cause"),
    [
        (["--resume-from=*"], "needs the arguments"),
        (["launch.resume_args=--from {path}"], "needs --resume-from"),
        (["--resume-from=*", "--resume-args='"], "No closing quotation"),
        (["--resume-from=*", "--resume-args={file}"], "has {file}"),
        (["--resume-from=*", "--resume-args={step:06d}"], "has {step:06d}"),
        (["--resume-from=*", "--resume-args=${path}"], "without the"),
        (["--resume-from=o/{step}.pt", "--resume-args=x"], "is a glob"),
        (["--resume-args=x", "--resume-from", "o/10.pt", "o/9.pt"], "quote the glob"),
        (["--resume-from=s3://b/*", "--resume-args=x"], "local path"),
        (["--resume-from=$OUT/*", "--resume-args=x"], "no shell has expanded"),
        (["--resume-from=*", "--resume-args=x", "recovery.in_place=true"], "leave one out"),
    ],
)
def test_wrong_options(tokens, cause):
    with pytest.raises(UsageError, match=cause):
        configured(*tokens)


def test_only_an_explicit_max_restarts_allows_starting_over():
    assert not configured().launch.may_start_over
    assert configured("--max-restarts=9").launch.may_start_over
    assert configured("--max-restarts=3").launch.may_start_over
    assert not configured("--max-restarts=9", "launch.start_over=stop").launch.may_start_over


@pytest.mark.parametrize(
    ("source", "problems"),
    [("argparse.ArgumentParser().parse_known_args()", 1), ("sys.argv[0]", 0)],
)
def test_a_library_that_parses_the_arguments_is_not_preloaded(source, problems):
    with watch_arguments(effects := ImportEffects()):
        exec(f"import argparse, sys; {source}")
    assert len(effects.problems) == problems
