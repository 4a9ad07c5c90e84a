"""Sites that stop and return in the wrong order keep the newest work."""

from __future__ import annotations

import re
import shlex
import shutil

import pytest
from launching import Launch, rows, wait_for
from locations import SCRIPTS
from s3_server import free_port

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli import main

SCRIPT = SCRIPTS / "fleets/returning_job.py"
SETTINGS = ("fleet.silence_s=10", "checkpoint.every_steps=3", "launch.threads_per_rank=1")
LEAD = 400  # steps; the slowed fleet does not make them while a site starts


class Sites:
    """Site 0 has the coordinator."""

    def __init__(self, folder, replicas):
        self.folder, self.replicas, self.port = folder, replicas, free_port()
        self.run_dirs = folder / "a/group-0", folder / "b"

    def launch(self, site, *tokens):
        place = ("--replica-groups=1", f"fleet.port={self.port}")
        if site:
            place = (f"--join=127.0.0.1:{self.port}", "fleet.group=1")
        mode = ["diloco.inner_steps=2"] * (self.replicas == "diloco")
        tokens = *place, *SETTINGS, *mode, f"notify.command=tee -a sent-{site}", *tokens
        arguments = "--out", self.folder / "out", "--replicas", self.replicas
        return Launch(self.folder, *tokens, script=SCRIPT, arguments=arguments, run_dir="ab"[site])

    def rows(self, site):
        return rows(self.folder / f"out-{site}.jsonl")

    def train_together(self):
        seen = len(self.rows(1))
        wait_for(lambda: sum(len(row["members"]) == 2 for row in self.rows(1)[seen:]) > 5, 180)

    def checkpoints(self, site):
        """The steps, newest first."""
        return [one.step for one in DurableStore(self.run_dirs[site] / "checkpoints").versions()]

    def sent(self, site, kind):
        return [one for one in rows(self.folder / f"sent-{site}") if one["kind"] == kind]

    def part(self):
        """Site 0 stops, and site 1 much later.  Returns their steps."""
        with self.launch(0) as first, self.launch(1) as second:
            self.train_together()
            stop(first)
            wait_for(lambda: self.rows(1)[-1]["step"] > self.checkpoints(0)[0] + LEAD, 180)
            shown(second, f"waiting for the fleet's coordinator at 127.0.0.1:{self.port}")
            stop(second)
        assert "groups_min" not in second.shown
        (self.folder / "out-slow").touch()
        return self.checkpoints(0)[0], self.checkpoints(1)[0]


@pytest.fixture(autouse=True)
def secret(monkeypatch):
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of both launches, and a long one")


def stop(*launches):
    for launch in launches:
        launch.popen.terminate()
    for launch in launches:
        assert launch.wait() == 75, launch.shown


def shown(launch, pattern):
    return wait_for(lambda: re.search(pattern, launch.shown), 180)


def adopt_older_state(sites, first, newest):
    """Site 1 joins ``first``, which trains behind it.  Returns the notification."""
    seen = len(sites.rows(1))
    with sites.launch(1) as second:
        wait_for(lambda: len({e["version"]["step"] for e in second.events("published")}) >= 3, 180)
        stop(second, first)
    began = sites.rows(1)[seen]["step"]
    assert re.findall(r"resumes at step (\d+)", second.shown) == [str(began)]
    *periodic, pinned = sites.checkpoints(1)
    assert began < min(periodic) < max(periodic) < pinned == newest
    (sent,) = sites.sent(1, "adoption")
    assert sent["data"]["step"] == began
    assert sent["data"]["own_step"] == sent["data"]["pinned_step"] == newest
    assert second.events("adoption")[0]["text"] in second.shown
    assert not second.events("spike")
    return sent


@pytest.mark.end_to_end
def test_the_fleet_waits_for_the_last_site_which_keeps_its_work_when_it_comes_too_late(tmp_path):
    sites = Sites(tmp_path, "sync")
    older, newest = sites.part()
    with sites.launch(0, "fleet.join_timeout_s=6") as first:
        shown(first, rf"waiting for replica group 1, which trained last.* have step {older};")
        shown(first, "no longer waits for replica group 1(.|\n)*the fleet begins")
        assert adopt_older_state(sites, first, newest)["data"]["common_step"] == older


@pytest.mark.end_to_end
@pytest.mark.parametrize("replicas", ["sync", "diloco"])
def test_the_fleet_goes_on_from_the_site_that_it_has_waited_for(tmp_path, replicas):
    sites = Sites(tmp_path, replicas)
    _, newest = sites.part()
    with sites.launch(0) as first:  # a stop ends the wait
        shown(first, "waiting for replica group 1, which trained last")
        stop(first)
    seen = len(sites.rows(0))
    with sites.launch(0) as first:
        shown(first, "waiting for replica group 1, which trained last")
        with sites.launch(1) as second:
            sites.train_together()
            stop(second, first)
    assert sites.rows(0)[seen]["step"] >= newest
    assert not sites.sent(0, "adoption") + sites.sent(1, "adoption")


@pytest.mark.end_to_end
@pytest.mark.parametrize("replicas", ["sync", "diloco"])
def test_the_advice_continues_from_the_pinned_checkpoint(tmp_path, replicas):
    sites = Sites(tmp_path, replicas)
    _, newest = sites.part()
    saved = DurableStore(sites.run_dirs[1] / "checkpoints").find()
    shutil.rmtree(tmp_path / "a")
    with sites.launch(0) as first:
        shown(first, "the fleet begins")
        sent = adopt_older_state(sites, first, newest)
    assert sent["data"]["common_step"] == 0
    command = shlex.split(re.search("`ftrain (.*)`", sent["text"])[1])
    assert main(command) == 0
    (tmp_path / "a").rename(tmp_path / "moved away")
    seen = [len(sites.rows(site)) for site in (0, 1)]
    with sites.launch(0, "fleet.groups_min=2") as first, sites.launch(1) as second:
        sites.train_together()
        stop(second, first)
    (formation, *_) = second.events("formation")
    assert formation["formation"]["restore"]["path"].endswith(f"{saved.fence}/{newest}.json")
    assert sites.rows(1)[seen[1]]["step"] == newest <= sites.rows(0)[seen[0]]["step"]
    assert len(sites.sent(1, "adoption")) == 1


@pytest.mark.end_to_end
def test_a_site_that_outlives_the_first_ones_disk_rejoins_and_gives_it_the_state(tmp_path):
    """The new coordinator has it join again, for which its rank restarts."""
    sites = Sites(tmp_path, "sync")
    with sites.launch(1, "fleet.join_timeout_s=300") as second:
        with sites.launch(0) as first:
            sites.train_together()
            stop(first)
        wait_for(lambda: sites.rows(1)[-1]["step"] > LEAD, 180)
        shutil.rmtree(tmp_path / "a")
        seen = len(sites.rows(0))
        with sites.launch(0) as first:
            sites.train_together()
            wait_for(lambda: second.events("incident"), 180)  # its recovery is over
            stop(second, first)
    assert sites.rows(0)[seen]["step"] > LEAD / 2
    assert "it has to join again" in second.shown
    assert "Traceback" not in second.shown
    assert not sites.sent(1, "adoption")
