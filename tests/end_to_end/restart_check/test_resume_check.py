"""New launches and new nodes have no fingerprints, and are checked against the inventory."""

import re

import lossy_job
import pytest
from generated_scripts import Case
from launch_checks import ANY_CHECKS
from launching import Launch, wait_for

from ftrain.launch.cli import main


def run(folder, *tokens, loses="", stop_at, weight="0.04", code=75, **expected):
    env = {"LOSES": loses}
    (folder / "stop_at").write_text(str(stop_at))
    options = {"script": lossy_job.__file__, "arguments": ["cpu", weight], "env": env}
    with Launch(folder, *tokens, **options, **expected) as launch:
        if stop_at == 0:
            wait_for(lambda: launch.events("resume"))
        if code == 75:
            wait_for((folder / "stop").exists)
            # The check's result may come first, and a stop during the start saves no new step.
            wait_for(lambda: launch.events("running"))
            launch.popen.terminate()
        assert launch.wait() == code
    (folder / "stop").unlink(missing_ok=True)
    return launch


def results(launch, kind):
    return [(one["check"], one["check_reason"]) for one in launch.events(kind)]


@pytest.mark.end_to_end
def test_a_new_launch_is_restored_or_changed_or_names_what_it_lost(tmp_path, capsys):
    assert results(run(tmp_path, stop_at=4), "resume") == []
    second = run(tmp_path, "recovery.check=stop", stop_at=0)
    assert [check for check, _ in results(second, "resume")] == ["restored"]
    assert "resumed. Check: restored (the state and " in second.shown
    assert "restart checks: 1 restored" in second.shown
    edited = run(tmp_path, "--continue", stop_at=0, weight="0.05")
    assert results(edited, "resume") == [("changed", "weight, the command")]
    assert "NOT EXACT" not in edited.shown
    options = {"loses": "reference", "stop_at": 9_999, "weight": "0.05", "resume_differs": True}
    lost = run(tmp_path, "recovery.check=stop", code=2, **options)
    assert results(lost, "resume") == [("differs", "reference on rank 0")]
    assert lost.events("published") == []
    assert main(["report", str(lost.run_dir)]) == 0
    assert "Check: differs (reference on rank 0)" in capsys.readouterr().out


@pytest.mark.end_to_end
def test_a_new_node_names_what_only_its_rank_had(tmp_path):
    tokens = "--local-nodes=2", "faults=kill_node", "faults.node=1", "faults.at_step=8"
    tokens += ("launch.disabled_features=[unsaved_values]",)  # or else it is saved
    launch = run(tmp_path, *tokens, loses="best", stop_at=12, checks=["differs"])
    assert results(launch, "incident") == [("differs", "best on rank 1")]
    assert "in main(), add ftrain.keep(lambda: best)" in launch.shown


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(40))
def test_hidden_state_is_named_after_a_kill_whenever_the_result_differs(tmp_path, seed):
    script = Case.draw(seed).write(tmp_path, "helpers")
    weights = []
    for run_dir, faults in (("whole", ()), ("killed", ("faults=kill_rank", "faults.at_step=8"))):
        options = {"script": script, "run_dir": run_dir, "env": {"STEPS": "14"}}
        with Launch(tmp_path, *faults, checks=ANY_CHECKS, **options) as launch:
            assert launch.wait() == 0
        weights += re.findall(r"WEIGHTS (.*)", launch.shown)
    (incident,) = launch.events("incident")
    assert weights[0] == weights[1] or incident["check"] in ("differs", "unchecked")
    assert weights[0] == weights[1] or "hidden" in launch.shown.partition("Check:")[2]
