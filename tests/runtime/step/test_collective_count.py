"""Only the training's collectives count, so a saver's thread can't make ranks seem to differ."""

import _thread
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from ftrain.runtime.step.monitor.collective_count import collectives_enqueued


@pytest.fixture(autouse=True)
def default_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def in_thread(call):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call).result()


ONE = torch.ones(2)
CALLS = {
    "all_reduce": lambda: dist.all_reduce(ONE.clone()),
    "all_gather": lambda: dist.all_gather([ONE.clone()], ONE),
    "all_to_all": lambda: dist.all_to_all_single(ONE.clone(), ONE),
    "barrier": dist.barrier,
    "broadcast": lambda: dist.broadcast(ONE.clone(), 0),
    "gather": lambda: dist.gather(ONE, [ONE.clone()]),
    "reduce": lambda: dist.reduce(ONE.clone(), 0),
    "reduce_scatter": lambda: dist.reduce_scatter(ONE.clone(), [ONE]),
    "scatter": lambda: dist.scatter(ONE.clone(), [ONE]),
    "objects": lambda: dist.all_gather_object([None], "text"),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_collective_counts_unless_a_thread_of_the_script_makes_it(call):
    call()
    count = collectives_enqueued()
    assert count == dist.group.WORLD._get_sequence_number_for_group() > 0
    in_thread(call)
    assert dist.group.WORLD._get_sequence_number_for_group() == 2 * count
    assert collectives_enqueued() == count
    call()
    assert collectives_enqueued() == 2 * count


def test_an_asynchronous_save_does_not_count(tmp_path):
    dcp.async_save({"weight": ONE}, checkpoint_id=tmp_path).result()
    assert dist.group.WORLD._get_sequence_number_for_group() > 0
    assert collectives_enqueued() == 0


def test_the_trainings_collective_runs_no_python_code():
    calls, group = [], dist.group.WORLD
    group.allreduce([ONE]).wait()
    sys.setprofile(lambda frame, event, _: calls.append(frame) if event == "call" else None)
    group.allreduce([ONE]).wait()
    sys.setprofile(None)
    assert (calls, collectives_enqueued()) == ([], 2)


def test_a_native_thread_counts_as_the_training():
    done = threading.Event()
    _thread.start_new_thread(lambda: (dist.barrier(), done.set()), ())
    done.wait()
    assert collectives_enqueued() == 1


def test_the_count_is_unknown_while_it_may_include_a_threads_call():
    """A dispatch mode runs inside the call, and plays the training thread."""
    seen = []

    class During(torch.utils._python_dispatch.TorchDispatchMode):
        def __init__(self, action):
            super().__init__()
            self.action = action

        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **kwargs or {})
            self.action()
            return result

    def reduce_with(action):
        with During(action):
            dist.all_reduce(ONE)

    in_thread(lambda: reduce_with(lambda: seen.append(collectives_enqueued())))
    assert (seen, collectives_enqueued()) == ([-1], 0)
    overlapping = dist.group.WORLD._get_backend(torch.device("cpu")).barrier
    in_thread(lambda: reduce_with(lambda: overlapping().wait()))
    assert (collectives_enqueued(), collectives_enqueued(exact=False)) == (-1, 0)


def test_a_subclass_of_process_group_still_reaches_its_backend():
    class Own(dist.ProcessGroup):
        pass

    cpu, kind = torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO
    own = Own(0, 1)
    own._register_backend(cpu, kind, dist.group.WORLD._get_backend(cpu))
    tensor = ONE.clone()
    own.allreduce([tensor]).wait()
    own._allgather_base(tensor, ONE * 3).wait()
    assert tensor.tolist() == [3, 3]
