"""The layouts of large jobs lose a node, and end with the bits of plain PyTorch under torchrun."""

import pytest
from launching import Launch, wait_for
from locations import SCRIPTS
from parallel_runs import results, under_torchrun
from small_runs import events

from ftrain.launch.reporting.status import read_status

pytestmark = pytest.mark.end_to_end

JOB = SCRIPTS / "pytorch/parallel_job.py"
RANKS = 4
SNAPSHOT = 6  # the script waits one step later, for the file "go-on"
FOUR_NODES = ("--local-nodes=4", "--nproc-per-node=1")
TWO_NODES = ("--local-nodes=2", "--nproc-per-node=2")


def is_protected(launch, level):
    """Whether the snapshot would survive a lost node. Replicated state gets no parity."""
    assert launch.popen.poll() is None, "the launch has ended"
    nodes = read_status(launch.run_dir).nodes if launch.events("formation") else ()
    ranks = [rank for node in nodes for rank in node.ranks]
    steps = [rank.parity_step if level == "parity" else rank.committed_step for rank in ranks]
    return steps == [SNAPSHOT] * RANKS


def lose_a_node(folder, layout, *options, level="parity"):
    """The ranks' results, which must be those of a run without ftrain."""
    expected = under_torchrun(folder / "plain", RANKS, JOB, layout)
    kill = "faults=kill_node", "faults.node=1", f"faults.at_step={SNAPSHOT + 2}"
    tokens = *options, *kill, "launch.threads_per_rank=1"
    with Launch(folder, *tokens, script=JOB, arguments=[layout], checks=["exact"]) as launch:
        wait_for(lambda: is_protected(launch, level), 120)
        (folder / "go-on").touch()
        assert launch.wait() == 0
    (incident,) = launch.events("incident")
    assert incident["restore"]["level"] == level
    assert incident["restore"]["version"]["step"] == SNAPSHOT
    found = results(folder, RANKS)
    assert found == expected
    for one in found:
        assert one["optimizer"].keys() == one["meshes"].keys()  # every parameter has been trained
    return found


def distinct(found, name):
    """How many different shards of a weight the ranks hold."""
    return len({one["weights"][name] for one in found if name in one["weights"]})


def test_expert_parallelism_with_fsdp2(tmp_path):
    found = lose_a_node(tmp_path, "experts", *FOUR_NODES)
    assert found[1]["meshes"]["layers.0.mlp.experts.up"] == ["efsdp", "ep"]
    assert found[1]["meshes"]["layers.0.mlp.router.weight"] == ["fsdp"]
    assert distinct(found, "layers.0.mlp.experts.up") == RANKS


def test_an_interleaved_pipeline_loses_two_whole_stages(tmp_path):
    found = lose_a_node(tmp_path, "pipeline", *TWO_NODES)
    layers = [{n.split(".")[1] for n in one["weights"] if "layers" in n} for one in found]
    assert layers == [{"0", "2"}, {"0", "2"}, {"1", "3"}, {"1", "3"}]


def test_context_parallelism_with_fsdp2(tmp_path):
    found = lose_a_node(tmp_path, "context_fsdp", *TWO_NODES)
    assert found[1]["meshes"]["head.weight"] == ["dp_cp"]
    assert distinct(found, "head.weight") == RANKS


def test_context_parallelism_with_hsdp_gives_a_spare_the_other_replicas_state(tmp_path):
    spare = "--spares=1", "faults.down_s=600"  # the lost node does not come back
    found = lose_a_node(tmp_path, "context_hsdp", *TWO_NODES, *spare, level="memory")
    last = events(tmp_path / "run", "formation")[-1]["formation"]
    assert {place["node"] for place in last["places"]} == {0, 2}
    assert found[1]["meshes"]["head.weight"] == ["dp", "cp"]
    assert distinct(found, "head.weight") == 2


def test_sharded_muon_beside_adamw(tmp_path):
    found = lose_a_node(tmp_path, "muon", *FOUR_NODES)
    states = [one["optimizer"]["layers.0.attention.qkv.weight"] for one in found]
    assert len({state["momentum_buffer"] for state in states}) == RANKS
    assert found[1]["optimizer"]["head.weight"].keys() == {"step", "exp_avg", "exp_avg_sq"}
