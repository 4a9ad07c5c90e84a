"""Two ranks that check when diagnosis runs in a script without a Session.

Arguments: BACKEND STORE RANK.
"""

import sys
import threading
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.distributed import destroy_process_group, init_process_group  # before ftrain's hooks
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer

from ftrain.comms.environment import rank_environment
from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.runtime.base import collective_kernels
from ftrain.runtime.extensions.diagnosis.without_session import ScriptDiagnosis
from ftrain.runtime.step.monitor.step_counter import StepCounter

backend, path, rank = sys.argv[1], sys.argv[2], int(sys.argv[3])
page = TelemetryPage(-1)
tables = RankTables(page)
environment = rank_environment()
context = SimpleNamespace(formation=SimpleNamespace(places=()), config=environment.config)
diagnosis = ScriptDiagnosis(page, replace(environment, rank=rank, world_size=2, context=context))
groups = 0


def connect():
    global groups
    groups += 1
    init_process_group(backend, f"file://{path}-{groups}", rank=rank, world_size=2)


def is_timing():
    return bool(collective_kernels._collectives._layers)


def train(*optimizers, steps=6):
    """The times that were recorded of these steps."""
    with closing(StepCounter(page, Path(f"{path}-hashes-{rank}"))) as counter:
        counter.on_optimizer = diagnosis.add_optimizer
        counter.on_step = diagnosis.end_step
        for _ in range(steps):
            time.sleep(0.02)
            for optimizer in optimizers:
                for parameter in optimizer.param_groups[0]["params"]:
                    parameter.grad = torch.ones_like(parameter)
                optimizer.step()
    return tables.new_steps(rank)


def roles_match(make):
    connect()
    roles = [None, None]
    dist.all_gather_object(roles, {row.role for row in train(*make())})
    destroy_process_group()
    assert all(len(one) == 1 for one in roles)
    return roles[0] == roles[1]


def layers(count):
    return torch.nn.Sequential(*(torch.nn.Linear(3, 5 + 2 * (n == 0)) for n in range(count)))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1)


def a_group_of_other_ranks_is_left_alone():
    init_process_group(backend, f"file://{path}-of-{rank}", rank=0, world_size=1)
    assert not page[Word.WITHOUT_SESSION]
    destroy_process_group()


def nothing_is_timed_before_the_first_update_or_after_the_group():
    connect()
    assert page[Word.WITHOUT_SESSION]
    assert not is_timing()
    rows = train(sgd(layers(1)), sgd(layers(1)))
    assert is_timing()
    assert [row.step for row in rows] == [3, 4, 5]
    assert all(row.without_session and row.compute_s >= 0.02 for row in rows)
    assert threading.enumerate() == [threading.main_thread()]
    dist.send(torch.ones(1), 1) if rank == 0 else dist.recv(torch.ones(1), 0)
    assert tables.groups()
    destroy_process_group()
    assert not any((is_timing(), tables.groups(), page[Word.WITHOUT_SESSION], page[Word.GIL_BEAT]))


def updates_in_another_thread_are_no_steps():
    connect()
    rows = []
    thread = threading.Thread(target=lambda: rows.extend(train(sgd(layers(1)))))
    thread.start()
    thread.join()
    assert not rows
    assert not is_timing()
    destroy_process_group()


def ranks_are_compared_if_their_parameters_match_apart_from_shards():
    mesh = dist.device_mesh.init_device_mesh
    assert roles_match(lambda: [sgd(fully_shard(layers(2), mesh=mesh("cpu", (2,))))])
    assert roles_match(
        lambda: [ZeroRedundancyOptimizer(layers(3).parameters(), torch.optim.SGD, lr=0.1)]
    )
    assert not roles_match(lambda: [sgd(layers(2 + rank))])
    assert not roles_match(lambda: [sgd(layers(1)), sgd(layers(2 + rank))])
    assert not roles_match(lambda: [sgd(layer) for layer in layers(2 + rank)])


def a_session_finds_the_process_as_it_was():
    connect()
    train(sgd(layers(1)))
    diagnosis.close()
    assert not any((is_timing(), page[Word.WITHOUT_SESSION], page[Word.STEPS_DONE]))
    dist.new_group()
    assert not page[Word.WITHOUT_SESSION]
    destroy_process_group()


a_group_of_other_ranks_is_left_alone()
nothing_is_timed_before_the_first_update_or_after_the_group()
updates_in_another_thread_are_no_steps()
ranks_are_compared_if_their_parameters_match_apart_from_shards()
a_session_finds_the_process_as_it_was()
print("checked")
