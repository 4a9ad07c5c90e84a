"""Every stream wait and event in capture and restore is needed: without it, a scenario fails."""

import ast
import sys
from collections import Counter
from contextlib import nullcontext
from functools import cache
from pathlib import Path

import ordering_scenarios as s
import pytest
import torch

from ftrain.checkpoint import device
from ftrain.checkpoint.capture.gpu_streams import GpuStreams
from ftrain.comms.errors import CorruptionError
from ftrain.runtime.step.restore import restoration as restore

ROOT = Path(device.__file__).resolve().parents[1]  # also if ftrain is installed as a copy
# These use events to measure or to check, and no saved or restored value depends on them.
NOT_CAPTURE = (
    "runtime/extensions/checks/restart/",
    "runtime/extensions/diagnosis/",
    "runtime/extensions/numerics/buffers.py",
    "runtime/extensions/numerics/spikes.py",
    "runtime/extensions/numerics/suspects.py",
    "runtime/extensions/pipeline/batch_check.py",
    "runtime/extensions/replicas/diloco/strategy.py",  # times its steps; copies have own waits
    "runtime/step/rollback/parking.py",  # for its collectives; the restore has its own wait
    "runtime/step/observers/replica_comparison.py",
    "runtime/extensions/resize/per_rank_state.py",
    "runtime/state/values/",
)
ORDERING_CALLS = {"synchronize", "hold_back", "wait_event", "wait_stream", "behind"}
ORDERING_CALLS |= {"StreamEvents", "thread_initializer"}

# Module, function and the call in it: the scenario that fails without that call.
NEEDED_BY = {
    "engine _declare synchronize": s.others_may_finish_only_what_has_arrived,
    "engine _fill_from_gpus behind": s.frozen_check_does_not_wait_for_the_next_step,
    "engine _reserve synchronize": s.boundary_copy_ends_before_slots_are_unmapped,
    "engine barrier hold_back": s.optimizer_and_hashes_follow_the_copy,
    "chunk_copier copy_eagerly StreamEvents": s.copy_follows_the_optimizer,
    "chunk_copier copy_eagerly StreamEvents 2": s.failed_boundary_copy_ends_before_the_slot_is_free,
    "chunk_copier copy_eagerly synchronize": s.failed_boundary_copy_ends_before_the_slot_is_free,
    "chunk_copier copy_from_gpus synchronize": s.abandoned_copy_ends_before_the_slot_is_free,
    "chunk_copier fill_missing behind": s.survivor_does_not_wait_for_its_stuck_collective,
    "chunk_copier fill_missing StreamEvents": s.survivor_hashes_what_has_arrived,
    "chunk_copier fill_missing synchronize": s.survivor_hashes_what_has_arrived,
    "device continue_in wait_stream": s.each_turn_follows_the_one_before,
    "device hold_back wait_event": s.copy_follows_the_optimizer,
    "device synchronize synchronize": s.optimizer_and_hashes_follow_the_copy,
    "frozen restore synchronize": s.skipped_step_waits_for_its_digest,
    "gpu_streams behind hold_back": s.copy_follows_the_optimizer,
    "gpu_streams close synchronize": s.closed_streams_are_idle,
    "gpu_streams launch behind": s.copy_follows_the_optimizer,
    "gpu_streams launch StreamEvents": s.optimizer_and_hashes_follow_the_copy,
    "gpu_streams synchronize synchronize": s.abandoned_copy_ends_before_the_slot_is_free,
    "gpu_streams work synchronize": s.optimizer_and_hashes_follow_the_copy,
    "healing fetch StreamEvents": s.transfer_follows_the_newcomers_kernels,
    "healing fetch synchronize": s.transfer_follows_the_newcomers_kernels,
    "late_records _run synchronize": s.record_waits_for_its_values,
    "late_records submit StreamEvents": s.record_waits_for_its_values,
    "late_tree __bytes__ synchronize": s.small_state_waits_for_its_tensors,
    "late_tree _of StreamEvents": s.small_state_waits_for_its_tensors,
    "marks set StreamEvents": s.gradient_is_staged_after_backward,
    "marks wait synchronize": s.gradient_is_staged_after_backward,
    "overflows before_snapshot StreamEvents": s.last_overflow_is_read_once_it_has_arrived,
    "overflows numerics_error synchronize": s.last_overflow_is_read_once_it_has_arrived,
    "process_group raise_if_aborted StreamEvents": s.abort_is_looked_for_after_the_collectives,
    "process_group raise_if_aborted synchronize": s.abort_is_looked_for_after_the_collectives,
    "restoration _map thread_initializer": s.restore_follows_the_initialization,
    "rewind _digests synchronize": s.repeated_start_code_waits_for_its_digests,
    "shot _copy_rest synchronize": s.deepspeed_step_follows_the_copy,
    "staging copy_all StreamEvents": s.staged_gradient_has_arrived,
    "staging copy_all synchronize": s.staged_gradient_has_arrived,
    "standing _read synchronize": s.transfer_follows_the_donors_kernels,
    "standing offer StreamEvents": s.transfer_follows_the_donors_kernels,
}
# DeepSpeed's checkpoint engine relies on some of the same calls.
_EAGER = "chunk_copier copy_eagerly"
CASES = [
    *NEEDED_BY.items(),
    ("engine _declare synchronize", s.checksums_are_read_when_they_have_arrived),
    (f"{_EAGER} StreamEvents", s.deepspeed_copy_follows_the_step),
    (f"{_EAGER} StreamEvents 2", s.deepspeed_failed_copy_ends_before_its_memory_is_free),
    (f"{_EAGER} synchronize", s.deepspeed_failed_copy_ends_before_its_memory_is_free),
]
DELAYS_S = (0.2, 1, 4)  # on a busy host a short delay may be over before the race begins


def _calls(node, function=""):
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Call):
            name = getattr(child.func, "attr", None) or getattr(child.func, "id", "")
            if name in ORDERING_CALLS and ast.unparse(child) != "StreamEvents(())":
                yield function, name, child.lineno
        yield from _calls(child, child.name if isinstance(child, ast.FunctionDef) else function)


@cache
def ordering_calls():
    """Where the source makes them: file, line and the called name, by the keys of NEEDED_BY."""
    found, seen = {}, Counter()
    for path in [*ROOT.glob("checkpoint/**/*.py"), *ROOT.glob("runtime/**/*.py")]:
        if path.relative_to(ROOT).as_posix().startswith(NOT_CAPTURE):
            continue
        for function, name, line in _calls(ast.parse(path.read_text())):
            if path.name == "accelerate.py":  # its synchronize() is about RNG states
                continue
            key = f"{path.stem} {function} {name}"
            seen[key] += 1
            found[key if seen[key] == 1 else f"{key} {seen[key]}"] = path, line, name
    return found


def remove(monkeypatch, path, line, name):
    """Turn one call of the source into nothing; returns a list that counts its occurrences."""
    skipped, initialize = [], device.StreamEvents.__init__
    methods = {
        "synchronize": (device.StreamEvents, GpuStreams, torch.cuda.Stream, torch.cuda.Event),
        "hold_back": (device.StreamEvents,),
        "wait_event": (torch.cuda.Stream,),
        "wait_stream": (torch.cuda.Stream,),
        "behind": (GpuStreams,),
        "StreamEvents": (device.StreamEvents,),
        "thread_initializer": (restore,),
    }
    instead = {
        "behind": lambda *_: nullcontext(),
        "StreamEvents": lambda events, gpus: initialize(events, ()),
    }.get(name, lambda *_: None)
    for owner in methods[name]:
        attribute = "__init__" if name == "StreamEvents" else name

        def call(*arguments, original=getattr(owner, attribute)):  # noqa: B008
            caller = sys._getframe(1)
            if caller.f_lineno == line and Path(caller.f_code.co_filename).resolve() == path:
                skipped.append(line)
                return instead(*arguments)
            return original(*arguments)

        monkeypatch.setattr(owner, attribute, call)
    return skipped


@pytest.fixture(autouse=True)
def in_a_stream_of_the_script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with torch.cuda.stream(torch.cuda.Stream()):
        yield
    torch.cuda.synchronize()


def test_every_wait_and_event_has_a_scenario():
    assert sorted(ordering_calls()) == sorted(NEEDED_BY)


@pytest.mark.parametrize("scenario", dict.fromkeys(scenario for _, scenario in CASES))
def test_scenario_holds(scenario):
    scenario(DELAYS_S[0])


@pytest.mark.parametrize(("call", "scenario"), CASES)
def test_scenario_fails_without(call, scenario, monkeypatch):
    skipped = remove(monkeypatch, *ordering_calls()[call])
    for delay_s in DELAYS_S:
        try:
            scenario(delay_s)
        except AssertionError, CorruptionError:
            assert skipped
            return
    pytest.fail(f"nothing failed without this call, which was left out {len(skipped)} times")
