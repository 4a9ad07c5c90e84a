"""The harness fails a launch for each thing that it promises to check."""

import json
import traceback

import pytest
from launch_checks import EXACT_IF_ENDED, EXACT_IF_REPEATED, Expected, check_launch
from launching import PATIENT, with_settings

from ftrain.comms.transport.addresses import parse_address
from ftrain.launch.reporting.schedule import duration_text

PLACE = {"node": 0, "incarnation": 1, "first_rank": 0}
RESTORE = {"unchecked": "", "checks_values": True, "version": None}
FORMATIONS = [{"kind": "formation", "formation": {"epoch": n, "places": [PLACE]}} for n in (1, 2)]


def incident(check, steps_recomputed):
    known = {"kind": "incident", "text": check, "epoch": 1, "new_epoch": 2, "progress_known": True}
    found = {"check": check, "check_reason": "", "steps_recomputed": steps_recomputed}
    return known | found | {"restore": RESTORE}


def lapse(tier):
    return {"kind": "lapse", "text": tier, "data": {"tier": tier, "step": 9}}


def passes(folder, events, shown="", **expected):
    (folder / "events.jsonl").write_text("\n".join(map(json.dumps, [*FORMATIONS, *events])))
    try:
        check_launch(folder, shown, Expected(**expected))
    except AssertionError:
        return False
    return True


def test_verdicts(tmp_path):
    assert passes(tmp_path, [incident("exact", 2), incident("unchecked", 0)])
    assert not passes(tmp_path, [incident("unchecked", 2)])
    assert passes(tmp_path, [incident("restored", 0)])
    assert not passes(tmp_path, [incident("restored", 2)])
    assert not passes(tmp_path, [incident("exact", 0)])
    assert not passes(tmp_path, [incident("close", 0)])
    assert not passes(tmp_path, [incident("unchecked", 0)], checks="exact")
    assert not passes(tmp_path, [], checks=["exact"])
    both = [incident("exact", 1), incident("unchecked", 0)]
    assert passes(tmp_path, both, checks=EXACT_IF_REPEATED)
    assert not passes(tmp_path, [incident("unchecked", 1)], checks=EXACT_IF_REPEATED)
    assert passes(tmp_path, [incident("exact", 1), incident("restored", 0)], checks=EXACT_IF_ENDED)
    assert not passes(tmp_path, [incident("restored", 1)], checks=EXACT_IF_ENDED)


def test_skipped_steps_cannot_be_compared(tmp_path):
    def skipping(step):
        restore = RESTORE | {"skips": [{"step": step, "count": 1}]}
        return incident("unchecked", 3) | {"restore": restore}

    assert passes(tmp_path, [skipping(1)])
    assert not passes(tmp_path, [skipping(2)])  # two updates come before it


def test_steps_that_several_restarts_repeat_count_once(tmp_path):
    third = {"kind": "formation", "formation": {"epoch": 3, "places": [PLACE]}}
    twice = incident("unchecked", 2) | {"new_epoch": 3}
    assert passes(tmp_path, [third, twice | {"step": 1}])
    assert not passes(tmp_path, [third, twice | {"step": 2}])


def test_lapses(tmp_path):
    assert passes(tmp_path, [lapse("parity")], lapses=("parity",))
    assert not passes(tmp_path, [lapse("snapshot")], lapses=("parity",))
    assert not passes(tmp_path, [lapse("final"), {"kind": "end", "data": {"exit_code": 75}}])


@pytest.mark.parametrize("prefix", ["", "[rank1]: "])
@pytest.mark.parametrize(
    ("call", "is_bug"), [(duration_text, True), (parse_address, False), (int, False)]
)
def test_tracebacks(tmp_path, prefix, call, is_bug):
    try:
        call("neither a number nor an address")
    except Exception:  # only its text matters
        shown = "".join(prefix + line for line in traceback.format_exc().splitlines(keepends=True))
    assert passes(tmp_path, [], shown) != is_bug


def test_a_tests_own_settings_replace_the_harnesss():
    for token in ("snapshot=off", "snapshot.overhead_max=0.1"):
        assert with_settings([token]) == [*PATIENT, token]
