"""Real faults in launched pipelines.  Every restore is checked against what the ranks recorded."""

import re

import pytest
import torch
from launching import INTERVAL, PATIENT, launched, run_launch
from locations import ROOT, SCRIPTS
from pipeline_model import batches
from torch.testing import assert_close

JOBS = SCRIPTS / "pipelines"
EXACT = {"atol": 0, "rtol": 0}
LLAMA = ("transformers.models.llama.modeling_llama", "transformers.models.auto.modeling_auto")


def fault(kind, rank, step, phase="any"):
    return f"{{kind:{kind},rank:{rank},at_step:{step},phase:{phase}}}"


class Run:
    """A launch of pipeline_job.py, to its end."""

    def __init__(
        self, folder, steps, faults, *tokens, stages=4, nodes=4, per_node=1, code=0, **job
    ):
        self.folder, self.steps, self.stages, self.ranks = folder, steps, stages, nodes * per_node
        self.sharded = bool(job.get("shard"))
        self.how = next((t.split("=")[1] for t in tokens if "recovery.rebuild" in t), "average")
        folder.mkdir(exist_ok=True)
        source = f"import sys; sys.path.append({str(JOBS)!r}); import pipeline_job\n"
        source += f"pipeline_job.main({steps}, stages={stages}, **{job})"
        place = f"--local-nodes={nodes}", f"--nproc-per-node={per_node}"
        tokens += (f"faults.schedule=[{','.join(faults)}]",)
        with launched(folder, source, *place, *tokens) as launch:
            assert launch.wait(600) == code  # the process group's timeout is 30 minutes
            self.shown = launch.shown
        print(self.shown)
        formations = [event["formation"] for event in launch.events("formation")]
        self.plans = {one["epoch"]: one["restore"] for one in formations}
        self.incidents = {event["new_epoch"]: event for event in launch.events("incident")}
        self.checks = [incident["check"] for incident in self.incidents.values()]
        self.levels = [incident["restore"]["level"] for incident in self.incidents.values()]
        self.rebuilt = [s["stage"] for i in self.incidents.values() for s in i["restore"]["stages"]]
        self.states = {
            tuple(map(int, path.stem.split("-"))): torch.load(path, weights_only=True)
            for path in folder.glob("states/*.pt")
        }
        self.check()

    def parent(self, epoch):
        plan = self.plans[epoch]
        return plan["epoch"] or plan["version"]["epoch"]

    def ever_rebuilt(self, epoch):
        plan = self.plans[epoch]
        earlier = self.ever_rebuilt(self.parent(epoch)) if plan["version"] else set()
        return earlier | {one["stage"] for one in plan["stages"]}

    def check(self):
        replicas = self.ranks // self.stages
        data = [batches(self.steps, replicas, replica) for replica in range(replicas)]
        copies = {}
        for (epoch, step, rank), state in self.states.items():
            shard = rank // self.stages * self.sharded
            for name, weight in state["weights"].items():
                assert torch.equal(copies.setdefault((epoch, step, name, shard), weight), weight)
            if state["rows"] is not None:
                assert torch.equal(state["rows"], data[rank // self.stages][step - 1])
                self.check_update(epoch, step, rank)
            elif step:
                self.check_restore(epoch, step, rank)

    def check_update(self, epoch, step, rank):
        """Adam's formula, with 1.1 times the scheduled rate for rebuilt blocks only."""
        before, after = self.states[epoch, step - 1, rank], self.states[epoch, step, rank]
        for name, adam in after["optimizer"].items():
            faster = name.startswith("blocks.") and rank % self.stages in self.ever_rebuilt(epoch)
            rate, count = 0.01 * 0.99 ** (step - 1) * (1.1 if faster else 1), int(adam["step"])
            scale = (adam["exp_avg_sq"] / (1 - 0.999**count)).sqrt() + 1e-8
            expected = before["weights"][name] - rate * adam["exp_avg"] / (1 - 0.9**count) / scale
            assert torch.allclose(after["weights"][name], expected, atol=1e-6), (name, step)

    def check_restore(self, epoch, step, rank):
        stage, parent = rank % self.stages, self.parent(epoch)
        now, saved = self.states[epoch, step, rank], self.states[parent, step, rank]
        lost = stage in [one["stage"] for one in self.plans[epoch]["stages"]]
        rebuilt = [name for name in now["weights"] if lost and name.startswith("blocks.")]
        assert_close(now["buffers"], saved["buffers"], **EXACT)
        for name in now["weights"].keys() - rebuilt:
            assert_close(now["weights"][name], saved["weights"][name], **EXACT)
            assert_close(now["optimizer"][name], saved["optimizer"][name], **EXACT)
        if not lost:
            return
        near = [s for s in (stage - 1, stage + 1) if 0 <= s < self.stages]
        squares = [self.squared_norm(parent, step, s) for s in near]
        weights = [square / sum(squares) for square in squares]
        for name in rebuilt:
            theirs = [
                self.states[parent, step, rank - stage + s]["weights"][
                    re.sub(r"\d", str(s), name, count=1)
                ]
                for s in near
            ]
            expected = sum(w * tensor.double() for w, tensor in zip(weights, theirs, strict=True))
            if self.how == "initial":
                expected = self.states[min(self.plans), 0, rank]["weights"][name].double()
            elif self.how == "skip" and re.search(r"\.(down|down_proj|o_proj)\.", name):
                expected = torch.zeros_like(expected)
            tolerance = 1e-6 * (len(near) - 1)
            assert_close(now["weights"][name].double(), expected, atol=tolerance, rtol=0)
            assert not now["optimizer"][name]
        if (incident := self.incidents.get(epoch)) and self.how == "initial":
            assert {"stage": stage, "sources": [], "weights": []} in incident["restore"]["stages"]
            assert f"Stage {stage} is approximate: the script's initial weights." in self.shown
        elif incident:
            assert ("with zero output layers" in self.shown) == (self.how == "skip")
            told = {"stage": stage, "sources": near, "weights": pytest.approx(weights, abs=1e-6)}
            assert told in incident["restore"]["stages"]
            assert re.search(rf"Stage {stage} is approximate: \S+ × stage {near[0]}", self.shown)

    def squared_norm(self, epoch, step, stage):
        state = self.states[epoch, step, stage]
        if state["rows"] is None:
            return self.squared_norm(self.parent(epoch), step, stage)
        ranks = range(stage, self.ranks, self.stages) if self.sharded else [stage]
        gradients = (self.states[epoch, step, rank]["gradients"] for rank in ranks)
        blocks = [g for one in gradients for name, g in one.items() if name.startswith("blocks.")]
        return sum(float(gradient.double().square().sum()) for gradient in blocks)

    def final(self):
        return [self.states[max(self.plans), self.steps, rank] for rank in range(self.ranks)]


@pytest.mark.end_to_end
def test_a_lost_stage_is_averaged_and_a_killed_rank_is_restored_exactly(tmp_path):
    """The kill comes before the next regular snapshot, so it needs the one after the rebuild."""
    faults = [fault("node", 1, 7), fault("sigkill", 1, 8)]
    run = Run(tmp_path, 11, faults, "recovery=checkfree", "checkpoint=off", stages=3, nodes=3)
    assert (run.levels, run.rebuilt) == (["checkfree", "memory"], [1])
    assert run.checks == ["unchecked", "exact"]
    for incident in run.incidents.values():
        assert incident["restore"]["version"]["step"] % INTERVAL == 0


@pytest.mark.end_to_end
def test_checkfree_plus_rebuilds_the_ends_until_adjacent_stages_are_lost(tmp_path):
    faults = [fault("node", 0, 8), fault("node", 3, 8), fault("sigkill", 1, 8, "recovery")]
    faults += [fault("node", 1, 14), fault("node", 2, 14)]
    run = Run(tmp_path, 60, faults, "recovery=checkfree_plus", "checkpoint=off", code=1)
    assert sorted(run.rebuilt) == [0, 3]
    assert "the adjacent stages 1 and 2 are lost, and no parity or checkpoint" in run.shown


@pytest.mark.end_to_end
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "shard", [pytest.param(False, marks=pytest.mark.soak), True], ids=["whole", "fsdp"]
)
def test_stages_of_a_llama_are_rebuilt_with_either_attention(tmp_path, warm_imports, shard):
    """With FSDP2, a node holds the two shards of a stage, and a crash is restored exactly."""
    if shard:
        faults = [fault("node", 0, 5), fault("node", 4, 5), fault("sigkill", 3, 8)]
        settings, layout = ["recovery=checkfree_plus", "recovery.rebuild=skip"], {"per_node": 2}
    else:
        faults = [fault("node", 1, 5), fault("node", 1, 8)]
        settings, layout = ["recovery=checkfree"], {"stages": 3, "nodes": 3}
    with warm_imports(*LLAMA):
        run = Run(
            tmp_path, 10, faults, *settings, "checkpoint=off", llama=True, shard=shard, **layout
        )
    assert run.levels == ["checkfree", "memory" if shard else "checkfree"]
    assert run.rebuilt == ([0, 2] if shard else [1, 1])
    assert run.checks == ["unchecked", "exact" if shard else "unchecked"]
    assert "adjacent stages" not in run.shown
    assert "was not compared" not in run.shown


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("how", ["average", "initial"])
def test_a_sharded_llama_is_rebuilt_in_the_other_ways(tmp_path, warm_imports, how):
    tokens = "recovery=checkfree", f"recovery.rebuild={how}", "checkpoint=off"
    job = {"stages": 3, "nodes": 3, "per_node": 2, "llama": True, "shard": True}
    with warm_imports(*LLAMA):
        assert Run(tmp_path, 8, [fault("node", 2, 5)], *tokens, **job).rebuilt == [1]


@pytest.mark.end_to_end
def test_the_documented_command(tmp_path):
    line = re.search(
        r"^ftrain launch (.*)", (ROOT / "docs/reference/pipelines.md").read_text(), re.MULTILINE
    )
    words = [str(ROOT / word) if word.endswith(".py") else word for word in line[1].split()]
    words += "--seq=8", "--microbatches=4"
    shown = run_launch(tmp_path, *words, script=None, settings=PATIENT).shown
    assert "Stage 2 is approximate" in shown
    losses = dict(re.findall(r"step (\d+): validation loss (\S+)", shown))
    assert float(losses["60"]) < float(losses["20"]) < float(losses["0"])


OWN_SCHEDULE = """
import torch, torch.distributed as dist, ftrain
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
dist.init_process_group("gloo")
rank, rows = dist.get_rank(), torch.linspace(0, 1, 24 * 48).view(24, 6, 8).sin()

def train(protected):
    torch.manual_seed(rank)
    part = torch.nn.Sequential(torch.nn.Dropout(0.1))
    part.add_module(f"layer{rank}", torch.nn.Linear(8, 8))
    stage = PipelineStage(part, rank, 3, torch.device("cpu"))
    schedule = Schedule1F1B(stage, 3, loss_fn=torch.nn.functional.mse_loss)
    optimizer = torch.optim.AdamW(part.parameters(), 0.01)
    steps = enumerate(rows)
    if protected:
        steps = ftrain.Session(model=part, optimizer=optimizer, data=list(rows)).steps()
    for _, batch in steps:
        schedule.step(*[batch] * (rank == 0), target=batch if rank == 2 else None)
        optimizer.step()
        optimizer.zero_grad()
    return part.state_dict()

torch.testing.assert_close(train(True), train(False), atol=0, rtol=0)
"""


@pytest.mark.end_to_end
def test_a_schedule_of_the_users_own_resumes_exactly(tmp_path):
    crash = "faults.kind=exit", "faults.rank=1", "faults.at_step=11"
    with launched(tmp_path, OWN_SCHEDULE, "--nproc-per-node=3", *crash, checks=["exact"]) as launch:
        assert launch.wait() == 0
    assert launch.events("incident")[0]["restore"]["level"] == "memory"


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("tokens", "node_levels"),
    [
        (["recovery=checkfree_fallback"], ["parity"] * 4),
        (["recovery=checkfree_plus", "checkpoint=off"], ["checkfree"] * 4),
        (
            ["recovery=checkfree", "checkpoint.every_steps=10"],
            ["durable", "checkfree", "checkfree", "durable"],
        ),
    ],
    ids=["parity", "plus", "plain"],
)
def test_every_fault_on_every_stage(tmp_path, tokens, node_levels):
    kinds = [(kind, stage) for kind in ("sigkill", "sigstop", "node") for stage in range(4)]
    faults = [fault(kind, stage, 10 * n + 6) for n, (kind, stage) in enumerate(kinds)]
    run = Run(tmp_path / "faults", 125, faults, *tokens, "detection.hang_s=5")
    assert run.levels == ["memory"] * 8 + node_levels
    if not run.rebuilt:
        assert_close(
            run.final(), Run(tmp_path / "plain", 125, [], nodes=1, per_node=4).final(), **EXACT
        )


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_one_lost_shard_loses_a_stage_that_the_script_sharded(tmp_path):
    faults = [fault("node", 4, 5)]
    run = Run(tmp_path, 9, faults, "recovery=checkfree", stages=3, nodes=6, shard="by hand")
    assert (run.levels, run.rebuilt) == (["checkfree"], [1])


@pytest.mark.end_to_end
@pytest.mark.timeout(900)
def test_a_replica_wins_until_all_replicas_of_a_stage_are_lost(tmp_path):
    faults = [fault("node", 1, 8), fault("node", 1, 14), fault("node", 4, 14)]
    tokens = "recovery=checkfree", "recovery.rebuild=initial"
    run = Run(tmp_path, 16, faults, *tokens, stages=3, nodes=6)
    assert (run.levels, run.rebuilt) == (["memory", "checkfree"], [1])
    assert run.checks == ["exact", "unchecked"]


@pytest.mark.end_to_end
@pytest.mark.timeout(900)
def test_the_fallback_covers_what_parity_cannot_also_with_a_node_lost_during_it(tmp_path):
    faults = [fault("node", 0, 11), fault("node", 2, 11), fault("node", 2, 11, "recovery")]
    tokens = "recovery=checkfree_fallback", "recovery.plus=true", "recovery.rollback_steps_max=5"
    tokens += "--spares=1", "snapshot.parity_lag_max=1"  # so that parity is within those 5 steps
    run = Run(tmp_path, 22, [*faults, fault("node", 1, 20)], *tokens)
    assert (run.levels, sorted(run.rebuilt)) == (["checkfree", "parity"], [0, 2])
