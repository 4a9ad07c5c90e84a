"""Pipelines on four gloo ranks against plain PyTorch in one process."""

import functools
import os
import sys
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from forked_script import FORKED, imported
from pipeline_model import ROWS, Model, batches, loader_of, pipeline_of
from torch.testing import assert_close

import ftrain
from ftrain.launch.cli import main
from ftrain.runtime.step.monitor.collective_count import collectives_enqueued


def as_rank(function, rank, folder):
    os.chdir(folder)
    os.environ.update(RANK=str(rank), WORLD_SIZE="4")
    sys.argv = ["job.py"]
    dist.init_process_group("gloo", f"file://{folder}/store", timedelta(seconds=300), 4, rank)
    new_group = functools.cache(dist.new_group)  # every gloo group has a thread that polls
    dist.new_group = lambda ranks, **options: new_group(tuple(ranks), **options)
    function()
    dist.barrier()
    os._exit(0)


def on_four_ranks(function, folder, *modules):
    with imported(*modules):
        ranks = [FORKED.Process(target=as_rank, args=(function, r, folder)) for r in range(4)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join(800)
            process.kill()
    assert [process.exitcode for process in ranks] == [0] * 4


def compare_gradients(tied, **options):
    pipeline, reference = pipeline_of(Model(8, tied), **options), Model(8, tied)
    second_order = [2, 3, 0, 1, 6, 7, 4, 5] if options.get("swap") else None

    def assert_same_gradients():
        for name, parameter in pipeline.module.named_parameters():
            assert_close(parameter.grad, reference.get_parameter(name).grad, atol=1e-6, rtol=0)

    for rows in (ROWS[:16], ROWS[16:48]):  # gradients accumulate, and the shape changes
        gain = rows[:, :1, None] / 10
        halves = zip(rows.chunk(2), gain.chunk(2), (None, second_order), strict=True)
        expected = sum(reference(half, order, gain=g) for half, g, order in halves) / 2
        expected.backward()
        own, gain = (whole.chunk(pipeline.replicas)[pipeline.replica] for whole in (rows, gain))
        assert_close(pipeline.step(own[:, :-1], own[:, 1:], gain=gain), expected.detach())
        assert_close(pipeline.evaluate(own[:, :-1], own[:, 1:]), reference(rows).detach())
        assert_same_gradients()
    norm = torch.nn.utils.clip_grad_norm_(reference.parameters(), 0.1)
    assert_close(pipeline.clip_grad_norm_(0.1), norm)
    assert_same_gradients()
    assert {float(samples) for samples in pipeline.buffers()} == {48 / pipeline.replicas}


def unfreezing():
    pipeline, reference, rows = pipeline_of(Model()), Model(), ROWS[:8]
    for trained in (pipeline.stage > 1, True):
        pipeline.requires_grad_(trained).zero_grad()
        pipeline.step(rows[:, :-1], rows[:, 1:])
    reference(rows).backward()
    for name, parameter in pipeline.module.named_parameters():
        assert_close(parameter.grad, reference.get_parameter(name).grad, atol=1e-6, rtol=0)
    with torch.autocast("cpu", torch.bfloat16):
        loss = pipeline.step(rows[:, :-1], rows[:, 1:])
        assert_close(loss, reference(rows).detach(), atol=1e-2, rtol=0)


def every_schedule():
    unfreezing()
    for schedule in ("gpipe", "1f1b"):
        for layout in ({}, {"swap": True}, {"stages": 2}, {"stages": 1}):
            for tied in (False, True):
                compare_gradients(tied, schedule=schedule, **layout)
    counts = [None] * 4
    dist.all_gather_object(counts, collectives_enqueued())
    assert len(set(counts)) == 1, "sends and receives were counted as collectives"
    rows = ROWS[8:16] if dist.get_rank() == 3 else ROWS[:8]
    with pytest.raises(ftrain.SessionError, match="stages 0 and 3 were given different batches"):
        pipeline_of(Model()).step(rows[:, :-1], rows[:, 1:])
    with pytest.raises(ftrain.SessionError, match="needs at least 8, and an even number"):
        pipeline_of(Model(), swap=True, microbatches=4)


@pytest.mark.end_to_end
def test_gradients_of_every_schedule_match_one_process(tmp_path):
    on_four_ranks(every_schedule, tmp_path)


def optimizer_of(model):
    groups = [[p for p in model.parameters() if p.dim() == dims] for dims in (1, 2)]
    optimizer = torch.optim.AdamW([{"params": groups[0], "lr": 0.02}, {"params": groups[1]}], 0.01)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def train(model, stages, until):
    pipeline = pipeline_of(model.double(), stages=stages)
    optimizer, scheduler = optimizer_of(pipeline)
    data = loader_of(pipeline.replicas, pipeline.replica)
    with ftrain.Session(
        model=pipeline, optimizer=optimizer, scheduler=scheduler, data=data, total_steps=until
    ) as session:
        assert session.step == until - 3
        for _, rows in session.steps():
            pipeline.step(rows[:, :-1], rows[:, 1:])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    dist.barrier()


def changing_stages():
    for number, stages in enumerate((4, 2, 1, 4)):
        train(Model(6, tied=True), stages, 3 * number + 3)
    with pytest.raises(ftrain.StateError, match=r"blocks\.4\.down\.bias is only in the saved run"):
        train(Model(4, tied=True), 2, 15)


@pytest.mark.end_to_end
def test_import_then_other_numbers_of_stages_then_export(tmp_path):
    reference = Model(6, tied=True).double()
    for parameter in reference.parameters():
        parameter.detach().mul_(0.5)
    first, last, run = (str(tmp_path / name) for name in ("first.pt", "last.pt", "ftrain-runs/job"))
    torch.save(reference.state_dict(), first)
    assert main(["checkpoints", "import", "--from", "torch", first, run]) == 0
    on_four_ranks(changing_stages, tmp_path)
    optimizer, scheduler = optimizer_of(reference)
    for rows in batches(12):
        reference(rows).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    assert main(["checkpoints", "export", "--to", "torch", run, last]) == 0
    exported = torch.load(last, weights_only=True)
    for name, parameter in reference.named_parameters():
        assert_close(exported[name], parameter.detach(), atol=1e-10, rtol=0)
    assert {float(exported[name]) for name, _ in reference.named_buffers()} == {
        3 * (16 + 8 + 4 + 16)
    }
