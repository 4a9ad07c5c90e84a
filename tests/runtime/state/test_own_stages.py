"""A script's own pipeline stages resume with other replicas and other stages, or say why not.

Each parameter's gradient depends only on its own values, so one plain process with the whole model
is the reference for any layout.
"""

from dataclasses import dataclass, replace
from itertools import product

import pytest
import torch
import torch.distributed as dist
from threaded_ranks import export, imported, load, on_ranks, save, state_of
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from ftrain.comms.errors import RestoreLimitError, StateError
from ftrain.runtime.state.repartition.stages import (
    Holders,
    Stage,
    counterpart,
    data_parallel_size,
    stages_of,
)

LAYERS = 4


@dataclass(frozen=True)
class Layout:
    stages: tuple  # the layers of each pipeline rank; a tuple of tuples for several parts
    replicas: int = 1
    wrapper: str = "fsdp"
    stages_last: bool = False  # in the mesh, so that a replica's stages are consecutive ranks
    whole_names: bool = True

    @property
    def ranks(self):
        return len(self.stages) * self.replicas


WHOLE = ((0, 1, 2, 3),)
HALVES = ((0, 1), (2, 3))
QUARTERS = ((0,), (1,), (2,), (3,))
INTERLEAVED = (((0,), (2,)), ((1,), (3,)))
LAYOUTS = {
    "one_process": Layout(WHOLE, wrapper=""),
    "only_fsdp": Layout(WHOLE, 2),
    "two_stages": Layout(HALVES),
    "two_stages_fsdp": Layout(HALVES, 2),
    "two_stages_ddp": Layout(HALVES, 2, "ddp", stages_last=True),
    "two_stages_plain_replicas": Layout(HALVES, 2, ""),
    "four_stages": Layout(QUARTERS, wrapper=""),
    "moved_layer": Layout(((0,), (1, 2), (3,))),
    "moved_layer_back": Layout(((0, 1), (2,), (3,))),
    "interleaved": Layout(INTERLEAVED, 2),
}


class Layer(nn.Linear):
    def __init__(self, number, seed):
        super().__init__(3, 4)
        self.weight.data = torch.arange(12.0).view(4, 3) + 16 * number + seed
        self.bias.data = torch.arange(4.0) - 16 * number + seed
        self.register_buffer("seen", torch.tensor(number + seed))
        self.calls = seed

    def get_extra_state(self):
        return {"calls": self.calls}

    def set_extra_state(self, state):
        self.calls = state["calls"]


class Job:
    """One rank's parts of the model, each with an optimizer and a scheduler."""

    def __init__(self, layout, seed=0, edit=lambda job: None):
        names = ("dp", "pp") if layout.stages_last else ("pp", "dp")
        sizes = {"pp": len(layout.stages), "dp": layout.replicas}
        mesh = dist.init_device_mesh("cpu", tuple(map(sizes.get, names)), mesh_dim_names=names)
        self.stage = mesh["pp"].get_local_rank()
        own = layout.stages[self.stage]
        is_list = isinstance(own[0], tuple)
        self.layers = {}
        self.objects = {}
        self.parts = [self._part(one, layout, seed) for one in (own if is_list else [own])]
        edit(self)
        models = [wrapped(part, layout.wrapper, mesh["dp"]) for part in self.parts]
        self.optimizers = [torch.optim.SGD(m.parameters(), 0.5, momentum=0.5) for m in models]
        self.schedulers = [torch.optim.lr_scheduler.StepLR(o, 2, 0.5) for o in self.optimizers]
        given = (models, self.optimizers, self.schedulers)
        model, optimizer, scheduler = (one if is_list else one[0] for one in given)
        self.state = state_of(model, optimizer, scheduler=scheduler, **self.objects)

    def _part(self, numbers, layout, seed):
        part = nn.Module()
        part.layers = nn.ModuleDict()
        for index, number in enumerate(numbers):
            self.layers[number] = Layer(number, seed)
            part.layers[str(number if layout.whole_names else index)] = self.layers[number]
        return part

    def train(self, steps):
        for _ in range(steps):
            for number, layer in self.layers.items():
                layer.seen += number
                layer.calls += number
            for optimizer, scheduler in zip(self.optimizers, self.schedulers, strict=True):
                for parameter in optimizer.param_groups[0]["params"]:
                    parameter.grad = parameter.detach().clone()
                optimizer.step()
                scheduler.step()

    def result(self):
        """The whole tensors of this rank's layers, by the whole model's names."""
        momenta = {p: s["momentum_buffer"] for o in self.optimizers for p, s in o.state.items()}
        found = {}
        for number, layer in self.layers.items():
            values = {"seen": layer.seen, "calls": torch.tensor(layer.calls)}
            for name, parameter in layer.named_parameters():
                values[name] = parameter
                if parameter in momenta:
                    values[f"{name}.momentum"] = momenta[parameter]
            found |= {f"layers.{number}.{name}": whole(one) for name, one in values.items()}
        return found


def wrapped(part, wrapper, mesh):
    if wrapper == "ddp":
        group = mesh.get_group()
        return nn.parallel.DistributedDataParallel(part, process_group=group, init_sync=False)
    return fully_shard(part, mesh=mesh) if wrapper == "fsdp" else part


def whole(tensor):
    return (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).detach().clone()


def run(layout, steps, *, source=None, folder=None, edit=lambda job: None):
    """Each rank's stage, its result and the state that it has restored."""

    def work():
        job = Job(layout, seed=100 if source else 0, edit=edit)
        small = load(job.state, source) if source else {}
        job.train(steps)
        if folder:
            save(job.state, folder, stage=job.stage)
        return job.stage, job.result(), small

    return on_ranks(layout.ranks, work)


def plain_result(steps):
    ((_, result, _),) = run(LAYOUTS["one_process"], steps)
    return result


def assert_equal_to(results, expected):
    for _, result, _ in results:
        torch.testing.assert_close(
            result, {name: expected[name] for name in result}, rtol=0, atol=0
        )
    assert set().union(*(result for _, result, _ in results)) == expected.keys()


@pytest.mark.slow
@pytest.mark.parametrize("saved", LAYOUTS)
def test_any_layout_continues_any_other(tmp_path, saved):
    run(LAYOUTS[saved], 3, folder=tmp_path)
    expected = plain_result(5)
    last_saved = len(LAYOUTS[saved].stages) - 1
    for layout in LAYOUTS.values():
        results = run(layout, 2, source=tmp_path)
        assert_equal_to(results, expected)
        # The first and the last stage read the data, so each continues its predecessor.
        for stage, _, small in results:
            if stage in (0, len(layout.stages) - 1):
                assert small["stage"] == (last_saved if stage else 0)


@pytest.mark.slow
@pytest.mark.parametrize("saved", ["two_stages_fsdp", "two_stages_plain_replicas", "interleaved"])
def test_an_export_is_the_whole_model_and_each_stage_imports_its_part(tmp_path, saved):
    run(LAYOUTS[saved], 3, folder=tmp_path / "saved")
    weights = export(tmp_path / "saved")
    expected = {n: t for n, t in plain_result(3).items() if not n.endswith(("momentum", "calls"))}
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)
    start = imported(weights, tmp_path / "imported")
    for layout in LAYOUTS.values():
        results = run(layout, 0, source=start)
        results = [
            (0, {n: t for n, t in one.items() if "calls" not in n}, 0) for _, one, _ in results
        ]
        assert_equal_to(results, expected)


def test_an_imported_tensor_that_no_stage_takes_is_refused(tmp_path):
    weights = {n: t for n, t in plain_result(0).items() if not n.endswith("calls")}
    start = imported(weights | {"head.weight": torch.ones(2)}, tmp_path / "imported")
    with pytest.raises(StateError, match=r"holds model/head\.weight, which this script's model"):
        run(LAYOUTS["two_stages_fsdp"], 0, source=start)


@pytest.mark.parametrize(
    ("stages", "words"),
    [
        (((0, 1), (2,)), r"no stage of this script takes the saved run's model/layers\.3\."),
        (((0, 1), (2, 3, 4)), r"the saved run has no model/layers\.4\."),
    ],
)
def test_another_model_is_refused(tmp_path, stages, words):
    run(LAYOUTS["four_stages"], 1, folder=tmp_path)
    with pytest.raises(StateError, match=f"{words}.*another model"):
        run(Layout(stages), 0, source=tmp_path)


# ---- stages that all have the same names


def refusal(layout, source, **options):
    with pytest.raises(RestoreLimitError) as caught:
        run(layout, 0, source=source, **options)
    assert "another model" not in str(caught.value)
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(("wrapper", "stages_last"), list(product(("fsdp", "ddp"), (False, True))))
def test_stages_with_the_same_names_change_their_replicas(tmp_path, wrapper, stages_last):
    layout = Layout(HALVES, 2, wrapper, stages_last, whole_names=False)
    run(layout, 3, folder=tmp_path)
    for replicas in (1, 3):
        results = run(replace(layout, replicas=replicas), 2, source=tmp_path)
        assert_equal_to(results, plain_result(5))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("saved", "new"),
    [
        (Layout(HALVES, 2, whole_names=False), Layout(QUARTERS, whole_names=False)),
        (Layout(QUARTERS, whole_names=False), Layout(HALVES, 2, whole_names=False)),
        (Layout(HALVES, 2, whole_names=False), Layout(WHOLE)),
        (Layout(HALVES), Layout(QUARTERS, whole_names=False)),
        # The rank numbers of the second stage were the first stage's.
        (Layout(HALVES, 2, "", whole_names=False), Layout(HALVES, 1, "", whole_names=False)),
        (Layout(INTERLEAVED, whole_names=False), Layout(QUARTERS, whole_names=False)),
    ],
)
def test_where_names_cannot_tell_the_refusal_says_so(tmp_path, saved, new):
    run(saved, 1, folder=tmp_path)
    assert "names can't tell" in refusal(new, tmp_path).lower()


def test_stages_with_the_same_names_import_nothing(tmp_path):
    layout = Layout(HALVES, whole_names=False)
    weights = {n: t for n, t in plain_result(0).items() if not n.endswith("calls")}
    assert "names can't tell" in refusal(layout, imported(weights, tmp_path / "whole"))
    run(layout, 1, folder=tmp_path / "saved")
    start = imported(export(tmp_path / "saved"), tmp_path / "own")
    assert "Names can't tell" in refusal(layout, start)


# ---- what else a stage may hold


class Average:
    """An EMA as a list, whose entries don't say which layers they belong to."""

    def __init__(self, layers):
        self.values = [layer.weight.detach().clone() for layer in layers]

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


def test_an_object_with_a_stages_tensors_follows_its_stage_but_is_not_split(tmp_path):
    def add_average(job):
        job.objects["average"] = Average(job.layers.values())

    run(Layout(HALVES, 2), 1, folder=tmp_path, edit=add_average)
    for stage, _, small in run(Layout(HALVES), 0, source=tmp_path, edit=add_average):
        first = small["state"]["objects"]["average"]["values"][0]
        assert torch.equal(first, Layer(HALVES[stage][0], 0).weight)
    shown = refusal(Layout(QUARTERS), tmp_path, edit=add_average)
    assert "average holds tensors that can't be split by stage" in shown


def test_stages_with_their_own_learning_rates_are_not_merged(tmp_path):
    def work():
        job = Job(Layout(HALVES))
        job.optimizers[0].param_groups[0]["lr"] /= 1 + job.stage
        save(job.state, tmp_path)

    on_ranks(2, work)
    assert "other parameter groups on some stages" in refusal(Layout(WHOLE), tmp_path)


def test_a_tied_weight_is_split_over_two_stages_and_joined_again(tmp_path):
    def tie(job):
        for number in job.layers.keys() & {0, 3}:
            job.layers[number].weight.data = job.layers[number].weight.data * 0 + 1
        if len(job.layers) == LAYERS:
            job.layers[3].weight = job.layers[0].weight

    one, two = LAYOUTS["one_process"], Layout(HALVES, wrapper="")
    run(one, 2, folder=tmp_path / "1", edit=tie)
    run(two, 2, source=tmp_path / "1", folder=tmp_path / "2", edit=tie)
    ((_, expected, _),) = run(one, 5, edit=tie)
    assert_equal_to(run(one, 1, source=tmp_path / "2", edit=tie), expected)


@pytest.mark.parametrize(
    ("layout", "replicas"),
    [("two_stages", 1), ("two_stages_fsdp", 2), ("two_stages_ddp", 2), ("only_fsdp", 2)],
)
def test_stages_do_not_count_as_replicas_in_the_global_batch(layout, replicas):
    sizes = on_ranks(LAYOUTS[layout].ranks, lambda: data_parallel_size(Job(LAYOUTS[layout]).state))
    assert set(sizes) == {replicas}


# ---- the rules, without ranks


def test_a_stage_is_the_widest_set_of_ranks_that_share_a_parameter():
    holders = [Holders("a", [rank], {"0-3", str(rank)}) for rank in range(4)]
    holders += [Holders("a", [4, 5, 6, 7], {"4-7"}), Holders("b", [8, 9], {"", "8"})]
    assert stages_of(holders) == [Stage("a", "0-3"), Stage("a", "4-7"), Stage("b", "8,9")]


def test_stages_of_one_topology_are_matched_in_order_only_while_their_number_stays():
    saved = [Stage("a", "0,1"), Stage("a", "2,3")]
    assert counterpart(saved, [Stage("a", "0"), Stage("a", "1")], 1) == (2, {2, 3})
    three = [Stage("a", str(rank)) for rank in range(3)]
    assert counterpart(saved, three, 2) == (2, {0, 1, 2, 3})
