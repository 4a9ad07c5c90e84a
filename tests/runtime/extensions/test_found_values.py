"""What ftrain saves unasked harms no healthy script, and what it can't save is named.

Scripts run in this process.  The reference is the same script without an interruption.
"""

import re
import signal
import sys

import pytest
from test_unsaved_values import (
    HEAD,
    defaults,
    follow_advice,
    in_function,
    loop,
    quick_sessions,
    run,
    saved_unasked,
    weights,
)

from ftrain.runtime.extensions.checks.unsaved import set_up
from ftrain.runtime.state.user import found as found_module

__all__ = ["defaults", "quick_sessions", "run"]
pytestmark = pytest.mark.slow


def resumed(run, body, stop=9):
    """The globals at the end, the names in the first part's warning, and all output."""
    _, names, shown = run(HEAD + body, steps=stop)
    found, _, more = run(HEAD + body)
    return found, names, shown + more


def is_exact(run, body, found):
    return weights(found) == weights(run(HEAD + body, run_dir="whole")[0])


def test_every_layer_of_a_class_has_its_own_value_restored(run):
    body = """
class Gate(torch.nn.Module):
    def __init__(self, rate):
        super().__init__()
        self.rate, self.opened = rate, 0.0
    def forward(self, x):
        self.opened += self.rate
        return x * (1 - 1 / (2 + self.opened))
model.gates = torch.nn.Sequential(*map(Gate, range(1, 13)))
""" + loop(inside="batch = model.gates(batch)")
    found, names, shown = resumed(run, body)
    assert [gate.opened for gate in found["model"].gates] == [14 * n for n in range(1, 13)]
    assert (names, "warning" in shown) == (set(), False)


def test_an_object_is_restored_in_place_only_if_steps_write_it_in_place(run):
    before = (
        "start = [1.0]\nhistory, mean, seen = start, torch.zeros(2), []\n"
        "view, alias = mean[:1], seen"
    )
    inside = "scale = 1 / (len(history) + len(seen) + len(start) + len(alias) + mean[1] + view[0])"
    body = loop(before, inside, "history = [*history, 1.0]\nseen.append(1)\nmean.add_(0.5)")
    found, _, _ = resumed(run, body)
    assert (found["start"], found["view"].tolist(), len(found["alias"])) == ([1.0], [7.0], 14)
    assert is_exact(run, body, found)


OF_THE_PROCESS = {
    "an open file": loop(
        "shard, file = -1, None\nopen(RUN_DIR + '.txt', 'w').close()",
        "if shard != step // 6:\n    file = CLOSE(open(RUN_DIR + '.txt'))\n    shard = step // 6\n"
        "scale = 1 + len(file.read())",
    ),
    "a cache of functions": loop(
        "seen, kernels = set(), {}",
        "if step % 3 not in seen:\n    seen.add(step % 3)\n    kernels[step % 3] = lambda: 0.5\n"
        "scale = kernels[step % 3]()",
    ),
    "a table and its length": loop(
        "length, table = 0, None",
        "if length != 1 + step // 6:\n    length = 1 + step // 6\n    table = torch.ones(length)\n"
        "scale = 1 / table.sum()",
    ),
    "a hook that is added once": loop(
        "has_hook = False",
        "if step >= 2 and not has_hook:\n"
        "    model.register_forward_hook(lambda *args: args[-1] / 2)\n    has_hook = True",
    ),
    "a flag of the first step": loop(
        "is_ready = False\ndef ready():\n"
        "    model.layer.forward = lambda x: x @ model.layer.weight.T",
        "if not is_ready:\n    ready()\nif step % 100 == 0:\n    is_ready = True",
    ),
}


@pytest.mark.parametrize("case", OF_THE_PROCESS)
def test_a_new_process_repeats_its_own_set_up(run, case):
    found, names, _ = resumed(run, OF_THE_PROCESS[case])
    assert saved_unasked(found) | names >= {OF_THE_PROCESS[case].split()[0].rstrip(",")}
    assert is_exact(run, OF_THE_PROCESS[case], found)


STOP_FLAGS = {
    "the clock": loop(
        "stop, deadline = False, time.monotonic() + 1000",
        "if stop:\n    break",
        "if step % 9 == 8 and (STEPS == 9 or time.monotonic() > deadline):\n    stop = True",
    ),
    "a limit": loop(
        "stop = False",
        "if stop:\n    break",
        "if step % 9 == 8 and STEPS == 9:\n    stop = True",
    ),
    "a signal": loop(
        "import signal\nstop = False\ndef on_signal(*_):\n    global stop\n    stop = True\n"
        "signal.signal(signal.SIGWINCH, on_signal)",
        "if stop:\n    break\nif step % 100 == 0:\n    stop = False",
        "if step == 8 == STEPS - 1:\n    signal.raise_signal(signal.SIGWINCH)",
    ),
}


@pytest.mark.parametrize("case", STOP_FLAGS)
def test_a_flag_that_has_stopped_one_launch_does_not_stop_the_next(run, case):
    handler = signal.getsignal(signal.SIGWINCH)
    try:
        assert run(HEAD + STOP_FLAGS[case], steps=9)[0]["stop"]
        found, names, shown = run(HEAD + STOP_FLAGS[case])
    finally:
        signal.signal(signal.SIGWINCH, handler)
    assert (found["session"].step, found["stop"], names) == (14, False, set())
    assert not re.search("warning|keep", shown)


FUTURE = loop(
    "from concurrent.futures import ThreadPoolExecutor\n"
    "pool, pending, saves = CLOSE(ThreadPoolExecutor(1)), None, 0",
    "scale = 1 / (1 + saves)",
    "if step % 6 == 5:\n    if pending is not None:\n        pending.result()\n"
    "    pending = pool.submit(int)\n    saves += 1",
)


@pytest.mark.parametrize("line", ["", "ftrain.keep(lambda: pending)"])
def test_a_future_is_neither_saved_nor_named(run, line):
    found, _, shown = resumed(run, FUTURE.replace("# loop", line))
    assert "pending" not in shown
    assert "warning" not in shown
    assert is_exact(run, FUTURE, found)


def test_a_queue_is_named_if_steps_take_from_it(run):
    before = "import queue\nready, logs = queue.Queue(), queue.Queue()\nready.put(1)"
    end = "ready.put(1 / scale + 1)\nlogs.put(step)"
    body = loop(before, "scale = 1 / ready.get()", end, after="del STEPS")
    _, names, shown = resumed(run, body)
    assert names == {"ready"}
    assert "the resumed run may differ: ready" in shown
    assert "keep" not in shown


GIVEN_UP = {
    "is too large": "seen += [torch.ones(9000)] * (step == 6)",
    "has too many items": "seen += [[]] * 30_000 * (step == 6)",
    "holds a RootLogger": "seen += [logging.root] * (step == 6)",
    "may hold a secret": "seen += [{'api_key': 'abc'}] * (step == 6)",
    "holds paths": "seen += [RUN_DIR + '/6.pt'] * (step == 6)",
}


@pytest.mark.parametrize("why", GIVEN_UP)
def test_a_value_that_can_no_longer_be_saved_is_named_once_and_the_rest_is_saved(
    run, why, monkeypatch
):
    monkeypatch.setattr(found_module, "BYTES_MAX", 1 << 15)
    end = f"count += 1\nseen.append(1)\n{GIVEN_UP[why]}"
    body = loop("seen, count = [], 0", "scale = 1 / (1 + count + len(seen))", end)
    found, names, shown = resumed(run, body)
    assert names == {"seen"}
    assert shown.count(f"seen: it {why}") == 1
    assert (found["count"], found["seen"]) == (14, [1] * 5)
    assert re.search("NOT EXACT.*seen", shown)


def test_a_branch_does_not_inherit_kept_paths_into_the_original(run, tmp_path, monkeypatch):
    before = "import sys\nsaves, count = [], 0\nftrain.keep(lambda: (saves, count))"
    source = HEAD + loop(before, end="saves.append(f'{sys.argv[1]}/{step}.pt')\ncount += 1")

    def saved(folder, **how):
        monkeypatch.setattr("sys.argv", ["train.py", str(tmp_path / folder)])
        found, _, shown = run(source, **how)
        return found["count"], len(found["saves"]), "hold paths" in shown

    assert saved("job1", steps=2) == (2, 2, False)
    (tmp_path / "run").copy(tmp_path / "moved")
    (tmp_path / "run").copy(tmp_path / "branch")
    assert saved("job1", steps=3, run_dir="moved") == (3, 3, False)
    assert saved("other", steps=3, run_dir="branch", continues=True) == (3, 1, True)


def test_a_resize_restores_what_does_not_depend_on_the_rank(run, monkeypatch):
    before = "count, cursor, ahead = 0, len(SIZES), None"
    inside = "scale = 1 / (1 + count + cursor)\nbatch = batch if ahead is None else batch + ahead"
    source = HEAD + loop(before, inside, "count += 1\ncursor += 1\nahead = batch / 9")
    source += "result = count, cursor"
    sizes = []
    monkeypatch.setattr("builtins.SIZES", sizes, raising=False)
    monkeypatch.setattr(set_up, "batch_size_of", lambda _: len(sizes))
    run(source, steps=9)
    sizes.append(1)
    found, _, shown = run(source)
    assert found["result"] == (14, 1 + 5)
    assert "depend on the rank or its batches, and start anew: ahead, cursor" in shown


def test_an_edited_initial_value_holds(run):
    body = loop("count, weight = 0, 1.0", "scale = weight / (1 + count)", "count += 1\nweight /= 2")
    run(HEAD + body, steps=9)
    found, _, shown = run(HEAD + body.replace("0, 1.0", "0, 64.0"))
    assert (found["count"], found["weight"]) == (14, 2.0)
    assert "have other initial values, and start anew: weight" in shown
    assert "NOT EXACT" not in shown


def test_a_value_that_training_has_not_changed_yet_follows_its_configuration(run, monkeypatch):
    end = "if step % 99 == 98:\n    phase += 1\n    mix.append(1)"
    source = HEAD + loop("phase, mix = PHASE, [PHASE]", "scale = mix[0] / phase", end)
    monkeypatch.setattr("builtins.PHASE", 1, raising=False)
    assert saved_unasked(run(source, steps=9)[0]) == {"phase", "mix"}
    monkeypatch.setattr("builtins.PHASE", 5)
    found = run(source)[0]
    assert (found["phase"], found["mix"]) == (5, [5])


def test_small_values_that_first_change_after_the_first_updates_are_saved_too(run):
    before = "done, best, every = torch.zeros(2), math.inf, 8"
    end = (
        "done = done + 1 if step > 6 else done\n"
        "if every > 0 and step % every == 7 and loss < best:\n    best = loss.item()"
    )
    body = loop(before, "scale = 1 / (1 + done.sum() + min(best, 9))", end)
    found, _, shown = resumed(run, body)
    assert is_exact(run, body, found)
    assert "warning" not in shown


def test_a_view_of_a_parameter_is_not_saved_a_second_time(run):
    body = loop("view = model.layer.weight.detach()", "scale = view.norm()", "view.clamp_(-1, 1)")
    assert "view" not in run(HEAD + body, steps=6)[0]["session"]._lifecycle.run.found.names


BUFFERS = {
    "a pool": loop(
        "size, pool = 0, []",
        "if size < 8:\n    size = size + 1\n    pool.append(torch.ones(1500))\n"
        "else:\n    batch = batch + pool[step % 8][0]",
    ),
    "a ring": loop(
        "size, ring = 0, []",
        "ring.append(torch.ones(1500))\nsize += 1\nlast = size - 1\nbatch = batch + ring[last][0]",
    ),
}


@pytest.mark.parametrize("case", BUFFERS)
def test_a_buffers_size_is_not_restored_without_the_buffer(run, case, monkeypatch):
    monkeypatch.setattr(found_module, "BYTES_MAX", 1 << 15)
    found, names, _ = resumed(run, BUFFERS[case])
    assert (found["size"], names) == (5, {"size", case.split()[1]})


def test_a_module_of_the_script_may_be_imported_whole(run, tmp_path, monkeypatch):
    (tmp_path / "own_tools.py").write_text("class Base:\n    pass\ndef half():\n    return 0.5\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "own_tools", raising=False)
    before = "import own_tools\nclass Tool(own_tools.Base):\n    pass\ntool, count = Tool(), 0"
    body = loop(before, "scale = 1 / (1 + count)", "count += own_tools.half()")
    assert saved_unasked(run(HEAD + body, steps=6)[0]) == {"count"}


def test_a_value_that_the_script_begins_to_keep_goes_on(run):
    body = loop("count = 0", "scale = 1 / (1 + count)", "count += 1")
    run(HEAD + body, steps=9)
    found, _, shown = run(HEAD + body.replace("# loop", "ftrain.keep(lambda: count)"))
    assert (found["count"], "warning" in shown) == (14, False)


def test_a_value_that_changes_after_end_step_is_not_saved_a_step_late(run):
    body = """
session, count = make(), 0
while session.begin_step():
    update(model(session.batch) / (1 + count))
    session.end_step()
    count += 1
"""
    _, names, shown = run(HEAD + body, steps=9)
    assert names == {"count"}
    assert "change it before that" in shown
    moved = body.replace("session.end_step()\n    count += 1", "count += 1\n    session.end_step()")
    run(HEAD + moved, steps=9, run_dir="moved")
    assert is_exact(run, body, run(HEAD + moved, run_dir="moved")[0])


PROFILED = loop(
    "profiled = {'steps': 0, 'by': logging.root}\n"
    "tools = types.SimpleNamespace(seen=[logging.root])",
    end="profiled['steps'] += 1\ntools.seen.append(step)\n"
    "gc.set_debug(0 * profiled['steps'] * len(tools.seen))",
)


@pytest.mark.parametrize("body", [PROFILED, in_function(PROFILED)], ids=["globals", "locals"])
def test_the_advice_to_ignore_a_value_ends_the_warning_and_the_alarm(run, body):
    source = "import gc" + HEAD + body
    _, names, shown = run(source, steps=9, run_dir="as it is")
    assert names == {"profiled", "tools.seen"}
    assert "NOT EXACT" in run(source, run_dir="as it is")[2]
    advice = "\n".join(re.findall("if training does not depend on that, .*", shown))
    source = source.replace("# loop", "; ".join(re.findall(r"ftrain.ignore\(.*?\)", advice)))
    entries = ",".join(re.findall(r"recovery.ignore=\[(.*?)\]", advice)).split(",")
    source = source.replace('"keep": []', f'"ignore": {entries}')
    assert "warning" not in run(source, steps=9)[2] + run(source)[2]


def test_an_ignored_value_starts_anew(run):
    body = loop("count, meter = 0, Meter()", "scale = 1 / (1 + count + meter.mean)")
    body += "    count += 1\n    meter.update(1)\n"
    run(HEAD + body, steps=9)
    found, _, shown = run(HEAD + body.replace("# loop", "ftrain.ignore(lambda: (count, meter))"))
    assert (found["count"], found["meter"].count, "NOT EXACT" in shown) == (5, 5, False)


def test_the_advice_to_keep_a_flag_in_doubt_works(run):
    inside = (
        "if step >= 2 and not is_reset:\n    model.layer.reset_parameters()\n    is_reset = True"
    )
    body = loop("is_reset = False", inside)
    undisturbed, names, shown = run(HEAD + body, run_dir="whole")
    assert names == {"is_reset"}
    run(advised := follow_advice(HEAD + body, shown), steps=9)
    assert weights(run(advised)[0]) == weights(undisturbed)
