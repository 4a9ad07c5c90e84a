"""Hugging Face models and FSDP2 on four gloo ranks, against the model's own forward."""

import gc
import json
import weakref
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from pipeline_model import ROWS, Model, loss_fn, pipeline_of, shard_by_hand
from test_pipeline import on_four_ranks
from torch.testing import assert_close

import ftrain
from ftrain.configs.schema import RecoveryConfig
from ftrain.launch.cli import main


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


def assert_same_gradients(pipeline, reference):
    for name, parameter in pipeline.module.named_parameters():
        expected = reference.get_parameter(name).grad
        if parameter.requires_grad:
            assert_close(whole(parameter.grad), expected, atol=1e-6, rtol=0)


def own_rows(pipeline, tokens, labels, options):
    def own(tensor):
        return tensor.chunk(pipeline.replicas)[pipeline.replica]

    return (own(tokens), own(labels)), {key: own(value) for key, value in options.items()}


def compare(pipeline, reference):
    """Gradients accumulate over a padded and a packed batch of another shape."""
    from causal_models import backward, batch_of

    for batch in (batch_of(0), batch_of(1, length=9, packed=True)):
        args, options = own_rows(pipeline, *batch)
        expected = backward(reference, *batch, pipeline.partition.swap)
        assert_close(pipeline.step(*args, **options), expected)
    assert_same_gradients(pipeline, reference)
    expected = reference(batch[0], labels=batch[1], use_cache=False, **batch[2]).loss
    assert_close(pipeline.evaluate(*args, **options), expected.detach())
    norm = torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.1)
    assert_close(pipeline.clip_grad_norm_(0.1), norm)
    assert_same_gradients(pipeline, reference)


def gradients():
    from causal_models import causal_lm
    from torch.distributed.device_mesh import init_device_mesh

    halves, swapped = {"stages": 2}, {"swap": True}
    sharded = halves | {"shard": True}
    for model, layouts in {
        ("llama", "eager", True): [halves, sharded],
        ("llama", "sdpa", False): [sharded, swapped | {"shard": True}],
        ("qwen2", "sdpa", True): [swapped],
        ("gpt2", "eager", True): [swapped],
    }.items():
        for layout in layouts:
            compare(ftrain.Pipeline(causal_lm(*model), **layout), causal_lm(*model))
    for root in (False, True):
        model = causal_lm()
        if root:
            model.gradient_checkpointing_enable()
        compare(shard_by_hand(ftrain.Pipeline(model, stages=2), root), causal_lm())
    hybrid = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    compare(shard_by_hand(ftrain.Pipeline(causal_lm(), stages=1), mesh=hybrid), causal_lm())


def one_replica_changes_its_length():
    from causal_models import batch_of, causal_lm

    pipeline, reference = ftrain.Pipeline(causal_lm(), stages=2, shard=True), causal_lm()
    for lengths in ((7, 7), (7, 5)):
        batches = [batch_of(n, 4, length)[0] for n, length in enumerate(lengths)]
        pipeline.step(batches[pipeline.replica], batches[pipeline.replica])
        count = sum(tokens[:, 1:].numel() for tokens in batches)
        for tokens in batches:
            reference(tokens, labels=tokens, num_items_in_batch=count).loss.backward()
    assert_same_gradients(pipeline, reference)


def dropout_and_low_precision():
    from causal_models import batch_of, causal_lm
    from torch.distributed.fsdp import MixedPrecisionPolicy

    batch, found = batch_of(0), []
    policy = {"mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32)}
    for check in (True, False):
        model = causal_lm("gpt2", attn_pdrop=0.3, embd_pdrop=0.3, resid_pdrop=0.3)
        pipeline = ftrain.Pipeline(model, stages=2, shard=policy, check=check)
        args, options = own_rows(pipeline, *batch)
        loss = pipeline.step(*args, **options)
        found.append([loss, torch.rand(1), [p.grad.to_local() for p in pipeline.parameters()]])
    assert_close(*found, atol=0, rtol=0)


def blocks_named_by_hand():
    """As programs had to before Pipeline knew these models."""
    from causal_models import backward, batch_of, causal_lm

    parts = {"first": "model.embed_tokens", "blocks": "model.layers", "loss_fn": loss_fn}
    parts |= {"last": ["model.norm", "lm_head"], "swap": True}
    tokens, reference = batch_of(0)[0], causal_lm()
    pair = reference.model.rotary_emb(torch.zeros(1), torch.arange(6).expand(8, -1))
    with pytest.warns(UserWarning, match="never calls model.rotary_emb"):
        right, wrong = (ftrain.Pipeline(causal_lm("llama", a), **parts) for a in ("sdpa", "eager"))
    right.step(tokens[:, :-1], tokens[:, 1:], position_embeddings=pair)
    backward(reference, tokens, tokens, {}, swap=True)
    assert_same_gradients(right, reference)
    with pytest.raises(ftrain.SessionError, match=r"outputs differ.*leave out first, blocks and"):
        wrong.step(tokens[:, :-1], tokens[:, 1:], position_embeddings=pair)


def refusals():
    from causal_models import batch_of, causal_lm
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    def block(pipeline):
        return pipeline.module.get_submodule(pipeline.partition.blocks[pipeline.stage][0])

    def head_alone(pipeline, mesh):
        if pipeline.stage:
            fully_shard(pipeline.module.head, mesh=mesh)

    def unlike(pipeline, mesh):
        pipeline.recovery = RecoveryConfig(checkfree=True)
        if pipeline.stage:
            fully_shard(block(pipeline), mesh=mesh)

    def late(pipeline, mesh):
        pipeline.step(ROWS[:4, :-1], ROWS[:4, 1:])
        fully_shard(block(pipeline), mesh=mesh)

    for message, apply in {
        "its stage runs on ranks": lambda p, _: fully_shard(block(p)),
        "no tensor parallelism": lambda p, m: parallelize_module(block(p).up, m, ColwiseParallel()),
        "the Pipeline itself": lambda p, m: fully_shard(p, mesh=m),
        "blocks, which the pipeline never": lambda p, m: fully_shard(p.module.blocks, mesh=m),
        "untied embedding.weight and head.weight": head_alone,
        "embedding.weight is sharded differently": lambda p, m: (
            p.stage or fully_shard(p.module, mesh=m)
        ),
        "must be sharded alike": unlike,
        "after its Session or its first step": late,
    }.items():
        pipeline = pipeline_of(Model(tied=True), stages=2, check=False)
        apply(pipeline, pipeline.mesh)
        with pytest.raises(ftrain.SessionError, match=message):
            pipeline.step(ROWS[:4, :-1], ROWS[:4, 1:])
    optimizer = torch.optim.SGD((pipeline := pipeline_of(Model(), stages=2)).parameters())
    with pytest.raises(ftrain.SessionError, match="create it after fully_shard"):
        ftrain.Session(model=shard_by_hand(pipeline), optimizer=optimizer, total_steps=1)
    with pytest.raises(ftrain.SessionError, match="sharded already"):
        pipeline_of(fully_shard(Model()))
    tokens, model = batch_of(0)[0], causal_lm()
    with pytest.raises(ftrain.SessionError, match="shifts them itself"):
        ftrain.Pipeline(model).step(tokens[:, :-1], tokens[:, 1:])
    misplaced = ftrain.Pipeline(model, first=["model.embed_tokens", "model.norm"], last="lm_head")
    with pytest.raises(ftrain.SessionError, match="does not compute what the model's forward does"):
        misplaced.step(tokens, tokens)
    model.config.output_router_logits = True
    with pytest.raises(ftrain.SessionError, match="auxiliary loss"):
        ftrain.Pipeline(model)


def on_meta(*kind, **options):
    from causal_models import causal_lm

    with torch.device("meta"):
        return causal_lm(*kind, **options)


def save(folder, tensors, file_of=None):
    """As save_pretrained does, which would import DeepSpeed."""
    from safetensors.torch import save_file

    Path(folder).mkdir()
    if file_of is None:
        save_file(tensors, f"{folder}/model.safetensors")
        return
    for name, tensor in tensors.items():
        save_file({name: tensor}, f"{folder}/{file_of(name)}")
    index = {"weight_map": {name: file_of(name) for name in tensors}}
    Path(folder, "model.safetensors.index.json").write_text(json.dumps(index))


def loading():
    import huggingface_hub
    from causal_models import batch_of, causal_lm

    if dist.get_rank() == 0:
        save("llama", causal_lm(tied=False).state_dict(), lambda name: f"{name}.safetensors")
        save("gpt2", causal_lm("gpt2").transformer.state_dict())  # no prefix, as on the Hub
    dist.barrier()
    fetched = set()

    def download(repository, name):
        assert repository == "someone/llama"
        fetched.add(name)
        return f"llama/{name}"

    huggingface_hub.hf_hub_download = download
    model = on_meta(tied=False)
    compare(pipeline := ftrain.Pipeline(model, weights="someone/llama"), causal_lm(tied=False))
    assert sum(not next(layer.parameters()).is_meta for layer in model.model.layers) == 1
    own = {f"{name}.safetensors" for name in pipeline.module.state_dict()}
    assert fetched == {"model.safetensors.index.json", *own}
    pipeline = ftrain.Pipeline(on_meta("gpt2"), weights=Path("gpt2"), stages=2, shard=True)
    compare(pipeline, causal_lm("gpt2"))
    for message, model, folder in (
        ("has no tensor model.embed_tokens.weight", on_meta(), "gpt2"),
        ("has no model.safetensors", on_meta(), "./absent"),
        (r"is \[22, 16\] in the model", on_meta(tied=False, intermediate_size=22), "llama"),
    ):
        with pytest.raises(ftrain.SessionError, match=message):
            ftrain.Pipeline(model, weights=folder, stages=1)
    tokens = batch_of(0)[0]
    fresh = [ftrain.Pipeline(on_meta(), stages=s, shard=s == 2) for s in (4, 2)]
    assert_close(*(pipeline.step(tokens, tokens) for pipeline in fresh))
    model = causal_lm()
    other = weakref.ref(model.model.layers[dist.get_rank() - 1].mlp.up_proj.weight)
    pipeline, model = ftrain.Pipeline(model), None
    gc.collect()
    assert other() is None, "the pipeline keeps another stage's weights"


def train(until, **layout):
    from causal_models import batch_of, causal_lm

    pipeline = ftrain.Pipeline(causal_lm(), **layout)
    optimizer = torch.optim.SGD(pipeline.parameters(), 0.1, momentum=0.9)
    with ftrain.Session(model=pipeline, optimizer=optimizer, total_steps=until) as session:
        assert session.step == until - 1
        for step, _ in session.steps():
            args, options = own_rows(pipeline, *batch_of(step))
            pipeline.step(*args, **options)
            pipeline.clip_grad_norm_(0.5)
            optimizer.step()
            optimizer.zero_grad()
    dist.barrier()


class Pair(torch.nn.Linear):
    def forward(self, values, gains):
        x, _, places = values
        return super().forward(x).tanh() * gains[0] + gains[1] * places, x.exp(), places


class Spread(torch.nn.Module):
    def forward(self, x):
        return x, x, torch.arange(3)


def tuples():
    """Between the blocks, with one that is not used and one of integers, and as an argument."""

    def model():
        torch.manual_seed(0)
        blocks = torch.nn.ModuleList(Pair(3, 3) for _ in range(4))
        return torch.nn.ModuleDict({"first": Spread(), "blocks": blocks})

    def loss(values, targets):
        return (values[0] - targets).square().mean()

    reference, (x, *gains) = model(), torch.rand(3, 8, 3)
    pipeline = ftrain.Pipeline(model(), first="first", blocks="blocks", loss_fn=loss, swap=True)
    for _ in range(2):
        pipeline.step(x, x, gains=tuple(gains))
        for rows, order in ((slice(4), (0, 1, 2, 3)), (slice(4, 8), (1, 0, 3, 2))):
            values = reference.first(x[rows])
            for index in order:
                values = reference.blocks[index](values, [gain[rows] for gain in gains])
            (loss(values, x[rows]) / 2).backward()
    assert_same_gradients(pipeline, reference)


def other_layouts_and_export():
    from causal_models import backward, batch_of, causal_lm
    from transformers import AutoModelForCausalLM

    sharded = {"stages": 2, "shard": True}
    for number, layout in enumerate((sharded, {"stages": 2}, {}, sharded)):
        train(number + 1, **layout)
    if dist.get_rank():
        return
    reference = causal_lm()
    optimizer = torch.optim.SGD(reference.parameters(), 0.1, momentum=0.9)
    for step in range(4):
        backward(reference, *batch_of(step))
        torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
    assert main(["checkpoints", "export", "--to", "huggingface", "ftrain-runs/job", "out"]) == 0
    exported = AutoModelForCausalLM.from_pretrained("out")
    assert_close(exported.state_dict(), reference.state_dict(), atol=1e-5, rtol=0)


def everything():
    other_layouts_and_export()
    loading()
    gradients()
    one_replica_changes_its_length()
    dropout_and_low_precision()
    blocks_named_by_hand()
    tuples()
    refusals()


@pytest.mark.end_to_end
@pytest.mark.timeout(900)
def test_gradients_loading_refusals_other_layouts_and_export(tmp_path, capfd):
    libraries = [f"transformers.models.{m}.modeling_{m}" for m in ("llama", "qwen2", "gpt2")]
    libraries += ["transformers.models.auto.modeling_auto", "ftrain.runtime.session"]
    libraries += [f"torch.distributed.{name}" for name in ("fsdp", "pipelining")]
    on_four_ranks(everything, tmp_path, *libraries)
    assert "was not compared" not in capfd.readouterr().err
