"""What a thread's stack says about its waits, to the watchdog and to the rule for idle ranks."""

import sys
from types import FunctionType

import pytest

from ftrain.comms.protocol.phases import Where
from ftrain.runtime.extensions.diagnosis import wrapper
from ftrain.runtime.step.monitor.frames import place_of
from ftrain.runtime.step.monitor.main_thread import locate

C10D = "/torch/distributed/distributed_c10d.py"
DCP = "/torch/distributed/checkpoint/filesystem.py"
DDP = "/torch/nn/parallel/distributed.py"
SCHEDULE = "/torch/distributed/pipelining/schedules.py"
BACKWARD = "/torch/autograd/graph.py:_engine_run_backward"
WRAPPER = wrapper.wrapped.__code__.co_filename


def descend(functions):
    return functions[0](functions[1:]) if functions else sys._getframe()


def innermost_frame(places):
    """Make nested calls in these files, which are listed from the outside in."""
    functions = []
    for place in places:
        path, _, name = place.partition(":")
        code = descend.__code__.replace(co_filename=path, co_name=name or "call")
        functions.append(FunctionType(code, globals()))
    return descend(functions)


@pytest.mark.parametrize(
    ("places", "where"),
    [
        (["train.py"], Where.USER),
        ([C10D], Where.COLLECTIVE),
        ([C10D, WRAPPER], Where.COLLECTIVE),
        (["train.py", WRAPPER], Where.USER),
        ([BACKWARD], Where.BACKWARD),
        ([BACKWARD, "train.py"], Where.USER),
        ([SCHEDULE, WRAPPER], Where.PIPELINE),
        ([DDP], Where.COLLECTIVE),
        ([DDP, "/torch/nn/modules/linear.py"], Where.USER),
        ([DCP, "/torch/serialization.py"], Where.USER),
        ([DCP, C10D], Where.COLLECTIVE),
    ],
)
def test_both_samplers_agree(places, where):
    frame = innermost_frame(places)
    assert place_of(frame) is where
    assert locate(frame)[0] is (Where.COLLECTIVE if where is Where.PIPELINE else where)
