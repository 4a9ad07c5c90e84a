"""Two sites of two ranks train through one encrypted port each, one of them behind a mapping."""

import re
from itertools import product

import pytest
from launching import wait_for
from site_network import MAPPED_PORT, PORT
from site_relay import Relay, flip, repeat, replace, strangers_calling
from site_runs import GROUPS, ROUNDS, TEXTS, run_on_two_sites

from ftrain.comms.environment import SECRET_VARIABLE

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(900)]

PATIENT = "fleet.silence_s=20", "fleet.idle_timeout_s=60"  # a busy machine loses no site
CHANGES = flip, repeat, replace


def assert_private(run, capture):
    packets, ports = capture.read()
    assert ports == {PORT, MAPPED_PORT}
    assert sum(map(len, packets)) > 1_000_000
    assert run.readable(packets) == set()


def test_diloco_survives_a_killed_rank_behind_a_port_mapping(tmp_path):
    with run_on_two_sites(tmp_path, "diloco", *PATIENT, steps=240) as run:
        capture = run.network.capture()
        run.start()
        run.kill(1, rank=1)
        run.finish()
        assert [row["step"] for row in run.log(0)] == list(range(run.steps + 1))
        assert re.search(r"fleet traffic\W+[\d.]+ [kM]B sent", run.sites[0].shown)
        assert_private(run, capture)


@pytest.mark.waits
@pytest.mark.parametrize(("replicas", "connections"), [("diloco", 1), ("sync", 3)])
def test_a_kill_a_lost_link_and_a_new_address(tmp_path, replicas, connections):
    tokens = "fleet.silence_s=2", f"fleet.connections={connections}"
    with run_on_two_sites(tmp_path, replicas, *tokens, steps=600) as run:
        capture = run.network.capture()
        run.start()
        run.kill(0, rank=1)
        with run.network.cut():
            run.train([0])
        run.train(GROUPS)
        with run.network.cut():
            run.train([0])
            run.network.move_gateway("10.78.0.3")
        run.train(GROUPS)
        assert (0,) in run.finish()
        assert_private(run, capture)


@pytest.mark.waits
def test_a_site_waits_out_an_outage_of_its_port_mapping(tmp_path):
    with run_on_two_sites(tmp_path, "sync", "fleet.silence_s=2", steps=900) as run:
        run.start()
        with run.network.unmapped():
            wait_for(lambda: "can't join yet" in run.sites[0].shown, 150)
            wait_for(lambda: "has not let this peer in" in "".join(s.shown for s in run.sites), 150)
        run.train(GROUPS)
        run.finish()
        shown = "".join(site.shown for site in run.sites)
        assert re.search(rf"let this peer in.*can't connect with .* to \S+:{MAPPED_PORT}", shown)
        assert "restart 2 of" not in shown


def refused(run, *tokens, **options):
    """What a site shows that may not join."""
    own = f"fleet.bind={run.network.hosts[2].address}", "fleet.join_timeout_s=20"
    with run.launch(2, *own, *tokens, **options) as outsider:
        assert outsider.wait() in (1, 2)
    assert not run.log(2)
    return outsider.shown


def logged_lines(run):
    """The lines of both sites' terminals and logs, other than the periodic ones."""
    logs = [path for site in run.sites for path in site.run_dir.rglob("*.log")]
    events = [path for site in run.sites for path in site.run_dir.rglob("events.jsonl")]
    texts = [*(site.shown for site in run.sites), *(path.read_text() for path in logs + events)]
    periodic = re.compile(r'\bstep \d+/\d+|"kind": ?"overhead"')
    return [line for text in texts for line in text.splitlines() if not periodic.search(line)]


def test_without_encryption_the_link_is_readable_and_a_site_that_encrypts_is_refused(tmp_path):
    """This is also the control of the other tests' captures."""
    with run_on_two_sites(tmp_path, "sync", *PATIENT, "fleet.encrypt=false") as run:
        capture = run.network.capture()
        run.start(groups_min=2)
        assert "fleet.encrypt" in refused(run, "fleet.encrypt=true")
        assert set(run.finish()) == {GROUPS}
        packets, _ = capture.read()
        assert run.readable(packets) == {*TEXTS, "exponents", "weights", "gradients"}


def test_strangers_and_sites_that_may_not_join_disturb_nothing(tmp_path):
    with (
        run_on_two_sites(tmp_path, "sync", *PATIENT, steps=600) as run,
        Relay(run.network) as relay,
    ):
        run.start(groups_min=2)
        before = len(logged_lines(run))
        with strangers_calling(run.network, relay) as strangers:
            wait_for(lambda: strangers.waves >= 2, 150)
            run.train(GROUPS)
        assert strangers.connections > 600
        assert len(logged_lines(run)) - before < 20, logged_lines(run)
        assert "secret" in refused(run, env={SECRET_VARIABLE: "another secret, of a good length"})
        assert "fleet.encrypt" in refused(run, "fleet.encrypt=false")
        assert set(run.finish()) == {GROUPS}
        assert [len(run.pids(group)) for group in GROUPS] == [1, 1]


@pytest.mark.waits
@pytest.mark.parametrize(("replicas", "connections"), [("diloco", 2), ("sync", 1)])
def test_a_relay_that_changes_and_replays_bytes_changes_no_result(tmp_path, replicas, connections):
    tokens = *PATIENT, f"fleet.connections={connections}"
    with (
        run_on_two_sites(tmp_path, replicas, *tokens, steps=800) as run,
        Relay(run.network) as relay,
    ):
        initial_weights = relay.tamper(flip, "tensor", to_site=1)
        run.start(groups_min=2)
        assert initial_weights.is_set()
        with strangers_calling(run.network, relay):
            for change, kind, site in product(CHANGES, ("header", "tensor"), GROUPS):
                assert relay.tamper(change, kind, site).wait(100), (change, kind, site)
                run.train(GROUPS)
            assert "data was changed on the way" in run.sites[0].shown
            assert [len(run.pids(group)) for group in GROUPS] == [1, 1]
            whole_rounds = run.log(0)[-1]["step"] // ROUNDS[replicas][0]
            # The coordinator speaks only when something happens to the ranks. A site that loses
            # its connection to it may have to restart.
            for change, site in product(CHANGES, GROUPS):
                orders = [relay.tamper(change, kind, site) for kind in ("coordinator", "tensor")]
                assert all(done.wait(100) for done in orders), (change, site)
                run.train(GROUPS)
        assert set(run.finish()[:whole_rounds]) == {GROUPS}
