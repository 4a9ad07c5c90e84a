"""Each kind of tensor in each placement, through a restart, a resume, a resize, an export and an
import.  A cell is exact, or refused with an error that keeps the work.

The kinds are torchao's, and the placements are torch's and those of transformers' parallel plans.
What a rank should hold comes from the same libraries, applied to the weights of one plain process.
"""

from dataclasses import dataclass
from functools import partial

import pytest
import torch
import torch.distributed as dist
from threaded_ranks import export, imported, load, on_ranks, save, state_of
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torchao import float8, quantization
from torchao.prototype import quantized_training
from torchao.quantization.quantize_.workflows.nf4.nf4_tensor import to_nf4
from transformers.distributed import expert_parallel, tensor_parallel

from ftrain.comms.errors import RestoreLimitError
from ftrain.runtime.extensions.checks import restorable
from ftrain.runtime.state.models.inner_tensors import InnerTensors
from ftrain.runtime.state.tensors import sharding, tensor_parts

pytestmark = pytest.mark.slow

STEPS = 2


# ---- kinds of tensor


@dataclass(frozen=True)
class Kind:
    convert: object = lambda model: None  # changes a model of linear layers in place
    after_update: object = lambda model: None
    after_set_up: object = lambda model: None
    is_quantized: bool = False  # frozen, and its inner tensors are not its values
    is_buffer: bool = False


def to_float8(model):
    recipe = float8.Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
    float8.convert_to_float8_training(model, config=recipe)


def to_frozen_nf4(model):
    model[0].weight = nn.Parameter(to_nf4(model[0].weight.detach(), 16, 2), requires_grad=False)


def quantizer(config):
    return partial(quantization.quantize_, config=config)


FLOAT8_SCALES = float8.precompute_float8_dynamic_scale_for_fsdp
KINDS = {
    "plain": Kind(),
    "buffer": Kind(is_buffer=True),
    "float8": Kind(to_float8, FLOAT8_SCALES),
    "float8_scaled_in_set_up": Kind(to_float8, FLOAT8_SCALES, FLOAT8_SCALES),
    "bitnet": Kind(
        quantizer(quantized_training.bitnet_training()),
        quantized_training.precompute_bitnet_scale_for_fsdp,
    ),
    "int8_mixed_precision": Kind(quantizer(quantized_training.Int8MixedPrecisionTrainingConfig())),
    "int8": Kind(
        quantizer(quantized_training.int8_weight_only_quantized_training()), is_quantized=True
    ),
    "nf4": Kind(to_frozen_nf4, is_quantized=True),
}


# ---- placements


@dataclass(frozen=True)
class Layout:
    """``split(module, mesh)`` makes the weight a DTensor over ``tp`` ranks.  FSDP2 follows."""

    split: object = None
    fsdp: int = 0  # the dimensions of its mesh
    ddp: bool = False
    shape: tuple = (32, 16)
    # The number of ranks, and of tensor-parallel ones: when saved, and after each resize.
    sizes: tuple = ((2, 2), (4, 4), (1, 1))

    @property
    def is_sharded(self):
        return not self.ddp and (self.fsdp or self.split is not REPLICATE)


def torch_split(placement, module, mesh):
    weight = distribute_tensor(module.weight.detach(), mesh, [placement], src_data_rank=None)
    module.weight = nn.Parameter(weight)


def style(name):
    def split(module, mesh):
        module.num_experts = len(module.weight)
        STYLES[name].shard_param(module, "weight", mesh)

    return split


STYLES = expert_parallel.ALL_PARALLEL_STYLES  # with those of tensor parallelism
REPLICATE = partial(torch_split, Replicate())
ONLY_FSDP = ((2, 1), (4, 1), (1, 1))
TWO_DIMENSIONS = ((4, 2), (2, 2), (2, 1), (4, 4))
PLANS = ("colwise", "rowwise", "packed_colwise", "packed_rowwise")
LAYOUTS = {
    "ddp": Layout(ddp=True, sizes=ONLY_FSDP),
    "replicate": Layout(REPLICATE),
    "shard": Layout(partial(torch_split, Shard(1))),
    "fsdp": Layout(fsdp=1, sizes=ONLY_FSDP),
    "hsdp": Layout(fsdp=2, sizes=((4, 1), (2, 1))),
    **{name: Layout(style(name)) for name in PLANS},
    **{f"fsdp_{name}": Layout(style(name), 1, sizes=TWO_DIMENSIONS) for name in PLANS},
}
# torchao converts only linear layers, and FSDP2 needs even shards of its subclasses.
PLAIN_LAYOUTS = {
    "uneven_fsdp": Layout(fsdp=1, shape=(5, 3), sizes=((4, 1), (3, 1), (1, 1))),
    "uneven_packed": Layout(style("packed_colwise"), shape=(10, 3), sizes=((4, 4), (3, 3))),
    "packed_with_empty_shards": Layout(
        style("packed_colwise"), shape=(4, 3), sizes=((4, 4), (2, 2))
    ),
    "fused_qkv": Layout(
        lambda module, mesh: tensor_parallel.PackedColwiseParallel(split_factor=3).shard_param(
            module, "weight", mesh
        ),
        shape=(24, 4),
    ),
    **{
        f"experts_{prefix}{name}": Layout(style(name), fsdp, shape=(4, 8, 8), sizes=sizes)
        for name in ("packed_colwise", "packed_rowwise", "rowwise", "grouped_gemm")
        for prefix, fsdp, sizes in (("", 0, Layout.sizes), ("fsdp_", 1, TWO_DIMENSIONS))
    },
}


def is_possible(kind, layout):
    """FSDP2 leaves buffers alone, and torch can't make DTensors of all of torchao's tensors."""
    if KINDS[kind].is_buffer:
        return not layout.fsdp
    return kind != "nf4" or layout.split is None


CELLS = [(kind, name) for kind in KINDS for name, one in LAYOUTS.items() if is_possible(kind, one)]
CELLS += [("plain", name) for name in PLAIN_LAYOUTS]


# ---- one rank's job


def initial_weight(shape):
    """Small integers, so that all arithmetic is exact in any layout."""
    count = torch.Size(shape).numel()
    return torch.randperm(count, generator=torch.Generator().manual_seed(0)).float().view(shape)


def holder(weight):
    rows, columns = weight.shape[-2:]
    model = nn.Sequential(nn.Linear(columns, max(rows, 1), bias=False))
    model[0].weight = nn.Parameter(weight.clone())
    return model


def build(kind, layout, tp, weight):
    """This rank's model with the values of ``weight``, as the libraries lay it out."""
    ranks = dist.get_world_size()
    model = holder(weight)
    shape = (2, ranks // 2, 1) if layout.fsdp == 2 else (1, ranks // tp, tp)
    mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard", "tp"))
    if layout.split is None:
        kind.convert(model)
    else:
        layout.split(model[0], mesh["tp"])
        plain = model[0].weight
        model = holder(plain.to_local().detach())
        kind.convert(model)
        local = model[0].weight.detach()
        where = {"shape": plain.shape, "stride": plain.stride()}
        model[0].weight = nn.Parameter(
            DTensor.from_local(local, plain.device_mesh, plain.placements, **where)
        )
    model[0].weight.requires_grad_(not kind.is_quantized)
    if kind.is_buffer:
        buffer = model[0].weight.detach()
        del model[0].weight
        model[0].register_buffer("weight", buffer)
    model.bias = nn.Parameter(torch.zeros(4))
    if layout.fsdp:
        fully_shard(model, mesh=mesh["replicate", "shard"] if layout.fsdp == 2 else mesh["shard"])
    kind.after_set_up(model)
    return model


class Job:
    def __init__(self, kind, layout, tp, weight):
        self.kind = kind
        self.model = build(kind, layout, tp, weight)
        trained = [one for one in self.model.parameters() if one.requires_grad]
        self.optimizer = torch.optim.SGD(trained, lr=0.25, momentum=0.5)
        wrapped = self.model
        if layout.ddp:
            wrapped = nn.parallel.DistributedDataParallel(self.model, init_sync=False)
        self.state = state_of(wrapped, self.optimizer)

    @property
    def weight(self):
        return self.model[0].weight

    def train(self, steps):
        for _ in range(steps):
            with torch.no_grad():
                if self.kind.is_buffer:  # replaced, as ``self.count = self.count + 1`` does
                    self.model[0].weight = like(self.weight, local(self.weight) * 0.75)
                elif self.weight.requires_grad:
                    self.weight.grad = like(self.weight, local(self.weight) * 1)
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.kind.after_update(self.model)

    def held(self):
        """All of this rank's plain tensors of the weight and its momentum."""
        found = inner_tensors("weight", local(self.weight))
        for key, value in self.optimizer.state.get(self.weight, {}).items():
            found |= inner_tensors(key, local(value))
        return found


def local(tensor):
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor


def like(tensor, values):
    if not isinstance(tensor, DTensor):
        return values
    where = {"shape": tensor.shape, "stride": tensor.stride()}
    return DTensor.from_local(values, tensor.device_mesh, tensor.placements, **where)


def inner_tensors(name, tensor):
    if not hasattr(tensor, "__tensor_flatten__"):
        return {name: tensor.detach().clone()}
    found = {}
    for key in tensor.__tensor_flatten__()[0]:
        found |= inner_tensors(f"{name}.{key}", getattr(tensor, key))
    return found


def plain_run(kind, shape):
    """The weight and its momentum after training in plain PyTorch; None if it has none."""
    weight = nn.Parameter(initial_weight(shape))
    if kind.is_quantized or kind.is_buffer:
        return weight.detach() * (0.75**STEPS if kind.is_buffer else 1), None
    optimizer = torch.optim.SGD([weight], lr=0.25, momentum=0.5)
    for _ in range(STEPS):
        weight.grad = weight.detach().clone()
        optimizer.step()
    return weight.detach(), optimizer.state[weight]["momentum_buffer"]


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


# ---- the table


class Cell:
    """A kind in a layout, trained and saved."""

    def __init__(self, kind, layout, folder):
        self.kind = kind
        self.layout = layout
        self.folder = folder / "saved"
        self.weight, self.momentum = plain_run(kind, layout.shape)
        self.ranks, self.tp = layout.sizes[0]
        self.snapshots, self.held, self.obstacles = zip(
            *on_ranks(self.ranks, self._run), strict=True
        )

    def _run(self):
        job = Job(self.kind, self.layout, self.tp, initial_weight(self.layout.shape))
        set_up = restorable.parts_of_models(job.state)
        job.train(STEPS)
        snapshot = save(job.state, self.folder)
        parts = restorable.parts_of_models(job.state)
        rows = [None] * self.ranks
        dist.all_gather_object(rows, restorable.distinct_rows(parts))
        overlap = restorable.overlap(row for of_rank in rows for row in of_rank)
        return snapshot, job.held(), restorable.obstacle(set_up, parts) or overlap

    def restored(self, source, ranks, tp):
        """What each rank of a new job holds after a restore."""

        def run():
            job = Job(self.kind, self.layout, tp, -1 - initial_weight(self.layout.shape))
            load(job.state, source)
            return job.held()

        return tuple(on_ranks(ranks, run))

    def expected(self, ranks, tp, *, with_momentum):
        """The plain run's tensors as each rank would hold them, without what torchao derives."""

        def run():
            kind = Kind(self.kind.convert, is_quantized=self.kind.is_quantized)
            found = inner_tensors(
                "weight", local(build(kind, self.layout, tp, self.weight)[0].weight)
            )
            if with_momentum and self.momentum is not None:
                shard = build(Kind(), self.layout, tp, self.momentum)[0].weight
                found["momentum_buffer"] = local(shard).detach()
            return found

        return tuple(on_ranks(ranks, run))


def in_its_tier(kind, layout):
    """CI runs each tensor subclass in only one of the costly layouts with two dimensions."""
    is_further = kind != "plain" and layout.startswith("fsdp_") and layout != "fsdp_packed_rowwise"
    return pytest.param(kind, layout, marks=pytest.mark.soak if is_further else ())


@pytest.mark.parametrize(("kind", "layout"), [in_its_tier(*cell) for cell in CELLS])
def test_each_cell_is_exact_or_refused(tmp_path, kind, layout):
    cell = Cell(KINDS[kind], (LAYOUTS | PLAIN_LAYOUTS)[layout], tmp_path)
    # A quantized shard's scales have no place in the whole tensor.
    is_tied_to_layout = cell.kind.is_quantized and cell.layout.is_sharded
    assert not any(cell.obstacles)

    # A restart from snapshots, and a resume from the checkpoint.
    assert_equal(cell.restored(list(cell.snapshots), cell.ranks, cell.tp), cell.held)
    assert_equal(cell.restored(cell.folder, cell.ranks, cell.tp), cell.held)

    for size in cell.layout.sizes[1:]:
        if is_tied_to_layout:
            with pytest.raises(RestoreLimitError, match=r"0\.weight") as refusal:
                cell.restored(cell.folder, *size)
            assert "another model" not in str(refusal.value)
        else:
            found = cell.restored(cell.folder, *size)
            expected = cell.expected(*size, with_momentum=True)
            if not cell.layout.is_sharded:  # each rank has all of it, also what torchao derives
                expected = (cell.held[0],) * size[0]
            assert_equal(found, expected)

    exported = export(cell.folder, "--all")
    weights = {key: one for key, one in exported["model"].items() if key != "bias"}
    if cell.kind.is_quantized:
        assert_has_all_shards(weights, cell.held)
    else:
        assert_equal(weights, {"0.weight": cell.weight})
    if cell.momentum is not None:
        assert_equal(exported["optimizer"]["state"]["0.weight"]["momentum_buffer"], cell.momentum)

    start = imported(export(cell.folder), tmp_path / "imported")
    if is_tied_to_layout:
        with pytest.raises(RestoreLimitError, match="load them in the script"):
            cell.restored(start, cell.ranks, cell.tp)
    else:
        expected = cell.expected(cell.ranks, cell.tp, with_momentum=False)
        assert_equal(cell.restored(start, cell.ranks, cell.tp), expected)


def assert_has_all_shards(weights, held):
    """Each inner tensor is exported as ``name.key``, with ``@ranks`` if the ranks' differ."""
    for rank, tensors in enumerate(held):
        for name, tensor in tensors.items():
            labels = [label for label in weights if label.partition("@")[0] == f"0.{name}"]
            (label,) = (
                label
                for label in labels
                if "@" not in label or rank in sharding.ranks_of(label.partition("@")[2])
            )
            assert_equal(weights[label], tensor)


def test_the_table_has_each_way_in_which_transformers_shards_a_weight():
    def placements(split, shape):
        model = holder(torch.zeros(shape))
        split(model[0], dist.init_device_mesh("cpu", (2,)))
        weight = model[0].weight
        return len(shape), str(getattr(weight, "placements", ""))

    def run():
        layouts = (LAYOUTS | PLAIN_LAYOUTS).values()
        covered = {placements(one.split, one.shape) for one in layouts if one.split}
        covered |= {(2, ""), (3, "")}  # the weight stays as it is
        # The "unit" styles take their sizes from a model's configuration, and use Shard.
        names = [name for name in STYLES if not name.startswith("unit")]
        shapes = (8, 8), (4, 8, 8)
        found = {name: {placements(style(name), shape) for shape in shapes} for name in names}
        return {name for name in names if not covered & found[name]}

    assert on_ranks(2, run) == [set(), set()]


# ---- the check at the first snapshot, with a fix taken out


def test_inner_tensors_that_rename_a_weight_are_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(InnerTensors, "parts", lambda _, *named: tensor_parts.parts_of(*named))
    cell = Cell(KINDS["float8"], LAYOUTS["fsdp"], tmp_path)
    (obstacle,) = set(cell.obstacles)
    assert "model/0.weight is one tensor" in obstacle
    assert "model/0.weight._precomputed_scale" in obstacle
    monkeypatch.setattr(InnerTensors, "load", lambda *_: [])
    with pytest.raises(RestoreLimitError, match=r"model/0\.weight has 0 of its"):
        cell.restored(list(cell.snapshots), cell.ranks, cell.tp)


def test_a_packed_shard_that_is_taken_for_one_box_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(sharding, "is_strided", lambda placement: False)
    cell = Cell(KINDS["plain"], LAYOUTS["packed_colwise"], tmp_path)
    (obstacle,) = set(cell.obstacles)
    assert "shards of model/0.weight overlap" in obstacle
    with pytest.raises(RestoreLimitError, match="saved in shards that overlap"):
        cell.restored(list(cell.snapshots), cell.ranks, cell.tp)
