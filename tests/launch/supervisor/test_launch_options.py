"""The command line of ``ftrain launch``, as a table."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

import pytest

from ftrain.comms.errors import UsageError
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.supervisor.options import EXAMPLES, parse_launch


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "overrides", "argv"),
    [
        ("train.py", [], ["train.py"]),
        ("train.py --lr 0.1 a=b -- c", [], ["train.py", "--lr", "0.1", "a=b", "--", "c"]),
        ("faults.seed=1 train.py seed=2", ["faults.seed=1"], ["train.py", "seed=2"]),
        ("--nproc-per-node 2 t.py", ["launch.nproc_per_node=2"], ["t.py"]),
        ("--nproc_per_node=2 t.py", ["launch.nproc_per_node=2"], ["t.py"]),
        ("faults.seed=1 --nnodes 2:2 t.py", ["launch.nnodes=2", "faults.seed=1"], ["t.py"]),
        ("--local_nodes=3 t.py", ["launch.local_nodes=3"], ["t.py"]),
        ("--local-nodes 2 --spares 1 t.py", ["launch.local_nodes=2", "launch.spares=1"], ["t.py"]),
        ("-- a=b.py x", [], ["a=b.py", "x"]),
        ("faults.seed=1 -- seed=2", ["faults.seed=1"], ["seed=2"]),
        ("-r 0:1,1:2 t.py", ["launch.redirects=0:1,1:2"], ["t.py"]),
        ("-t3 t.py", ["launch.tee=3"], ["t.py"]),
        ("--tee=0 --redirects 3 t.py", ["launch.redirects=3", "launch.tee=0"], ["t.py"]),
        ("--rdzv-id 7 t.py", ["launch.rdzv_id=7"], ["t.py"]),
        ("--nproc 2 t.py", ["launch.nproc_per_node=2"], ["t.py"]),
        ("--rdzv-endpoint [::1] t.py", ["launch.rdzv_endpoint=[::1]:29400"], ["t.py"]),
        ("--rdzv-endpoint= --master-port 0 t.py", ["launch.rdzv_endpoint=127.0.0.1:0"], ["t.py"]),
        (
            "--rdzv-backend etcd-v2 --rdzv-endpoint a,b:1 t.py",
            ["store.endpoints=a:2379,b:1"],
            ["t.py"],
        ),
        (
            "--rdzv-backend etcd --rdzv-endpoint a --rdzv-conf protocol=https,cacert=c t.py",
            ["store.endpoints=a:2379", "store.ca=c"],
            ["t.py"],
        ),
        ("--rdzv_conf=a=b,join_timeout=9 t.py", ["launch.join_timeout_s=9"], ["t.py"]),
        ("--shutdown-timeout=9 t.py", ["launch.stop_grace_s=9"], ["t.py"]),
        ("--rdzv-backend ftrain t.py", [], ["t.py"]),
        ("--rdzv-endpoint h:5 t.py", ["launch.rdzv_endpoint=h:5"], ["t.py"]),
        ("--rdzv-endpoint h t.py", ["launch.rdzv_endpoint=h:29400"], ["t.py"]),
        ("--master-addr h t.py", ["launch.rdzv_endpoint=h:29500"], ["t.py"]),
        ("--master-port 5 t.py", ["launch.rdzv_endpoint=127.0.0.1:5"], ["t.py"]),
        ("--master-addr ::1 t.py", ["launch.rdzv_endpoint=[::1]:29500"], ["t.py"]),
        ("--standalone --rdzv-endpoint h:5 t.py", [], ["t.py"]),
        ("--local-addr 10.0.0.1 t.py", ["launch.host=10.0.0.1"], ["t.py"]),
        ("--max-restarts 0 t.py", ["launch.max_restarts=0"], ["t.py"]),
        (
            "--nnodes 2 --node-rank 1 --log-dir /x t.py",
            ["launch.nnodes=2", "launch.node_rank=1", "launch.log_dir=/x"],
            ["t.py"],
        ),
        ("--run-dir /r t.py", ["launch.run_dir=/r"], ["t.py"]),
    ],
)
def test_accepted(line: str, overrides: list[str], argv: list[str]) -> None:
    request = parse_launch(line.split())
    assert sorted(request.overrides) == sorted(overrides)
    assert list(request.argv) == argv
    assert not request.module
    resolve(request.overrides)


def test_module() -> None:
    request = parse_launch(["-m", "package.train", "-m", "x"])
    assert request.module
    assert request.argv == ("package.train", "-m", "x")


def test_foreign_backend_is_noted() -> None:
    (note,) = parse_launch(["--rdzv-backend=c10d", "t.py"]).notes
    assert "ftrain's own" in note


def test_an_option_of_ours_behind_the_script_is_noted() -> None:
    request = parse_launch(["train.py", "--replica_groups=2", "--lr", "1"])
    assert request.argv == ("train.py", "--replica_groups=2", "--lr", "1")
    (note,) = request.notes
    assert note.startswith("--replica-groups stands after the script")


@pytest.mark.parametrize("word", ["cpu", "auto"])
def test_ranks_by_word(word: str) -> None:
    if word == "auto" and any(Path(name).exists() for name in ("/dev/nvidiactl", "/dev/kfd")):
        pytest.skip("this machine has GPUs")
    request = parse_launch(["--nproc-per-node", word, "t.py"])
    assert request.overrides == (f"launch.nproc_per_node={len(os.sched_getaffinity(0))}",)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--nnodes 4:1 t.py", ["--nnodes 4:1", "smaller number first"]),
        ("--nnodes 0 t.py", ["--nnodes", "at least 1"]),
        ("--nnodes two t.py", ["--nnodes", "'two'"]),
        ("--nproc-per-node 0 t.py", ["--nproc-per-node", "at least 1", "'0'"]),
        ("--nproc-per-node -1 t.py", ["--nproc-per-node"]),
        ("--nproc-per-node x t.py", ["--nproc-per-node", "auto, cpu or gpu", "'x'"]),
        ("--max-restarts x t.py", ["--max-restarts", "'x'"]),
        ("--rdzv-backend zk t.py", ["zk", "leave it out"]),
        ("--rdzv-backend etcd --rdzv-endpoint e --rdzv-conf protocol=https t.py", ["ca_cert=FILE"]),
        ("--rdzv-conf a t.py", ["--rdzv-conf", "KEY=VALUE"]),
        ("--no-python -m t", ["--no-python", "leave one"]),
        ("--signals-to-handle SIGKILL t.py", ["'SIGKILL'", "SIGUSR2"]),
        ("--local-ranks-filter 0,x t.py", ["--local-ranks-filter", "'x'"]),
        ("--nproc-per-nood 2 t.py", ["no option --nproc-per-nood", "mean --nproc-per-node"]),
        ("--spare 2 t.py", ["no option --spare; did you mean --spares?"]),
        ("--nodes 2 t.py", ["no option --nodes", "did you mean --nnodes?"]),
        ("--bogus-thing t.py", ["no option --bogus-thing", "--help"]),
        (
            "--steps 2 t.py",
            ["no option --steps; the script's own options come after the script; see"],
        ),
        ("-z t.py", ["-z"]),
        ("--tee", ["--tee", "argument"]),
        ("-m", ["-m needs the name of a module"]),
        ("--standalone --nnodes 2 t.py", ["--standalone", "--local-nodes"]),
        ("--nnodes 2 launch.nnodes=3 t.py", ["--nnodes", "launch.nnodes=3", "leave one"]),
        ("--cfg all t.py", ["--cfg", "job"]),
    ],
)
def test_refused_in_one_sentence(line: str, words: list[str]) -> None:
    with pytest.raises(UsageError) as caught:
        parse_launch(line.split())
    assert "\n" not in str(caught.value)
    for word in words:
        assert word in str(caught.value)


@pytest.mark.slow
def test_help_explains_by_examples_that_parse(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        parse_launch(["--help"])
    shown = capsys.readouterr().out
    assert EXAMPLES in shown
    assert "faults      chaos, hang_rank" in shown
    order = "examples:", "common options:", "  --nproc-per-node N", "  --attach ", "  --role NAME"
    assert sorted(order, key=shown.index) == list(order)
    assert "xpu" not in shown
    lines = [line.partition("(")[0] for line in shown.splitlines()]
    examples = [shlex.split(line)[2:] for line in lines if line.startswith("  ftrain launch")]
    assert len(examples) >= 5
    for example in examples:
        if "--config-dir" not in example and "gpu" not in example:  # these need files, or a GPU
            resolve(parse_launch(example).overrides)
