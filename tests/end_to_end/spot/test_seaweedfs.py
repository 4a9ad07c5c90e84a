"""The spot job against SeaweedFS, a store that is used in production."""

from contextlib import closing

import pytest
from launching import wait_for
from seaweed_server import READ_ONLY, seaweed  # noqa: F401 (a fixture)
from spot_hosts import SpotHosts
from test_conditional_writes import QUICK, check_conditions, check_no_update_is_lost
from test_parallel_transfers import write_parts
from test_private_disks import restored_step, train_with_parity

from ftrain.checkpoint.remote.backends.multipart import PART_BYTES
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.ownership import OwnerState
from ftrain.comms.errors import StoreRefusedError
from ftrain.launch.cli import main

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(900)]


@pytest.fixture
def spot(tmp_path, seaweed):  # noqa: F811 (the fixture)
    with SpotHosts(tmp_path, seaweed) as hosts:
        yield hosts


def test_a_run_loses_one_host_and_then_both_and_ends_with_plain_weights(spot, monkeypatch):
    with closing(Place(spot.uri.replace("/run", "/other"), QUICK)) as place:
        assert place.enforces_conditions()
        check_conditions(place)
        check_no_update_is_lost(place)
        write_parts(place, "large", 3)
        assert place.size("large") == 3 * PART_BYTES

    spot.job("--nnodes=2", "spot=other")
    hosts = [spot.host(node) for node in range(2)]
    protected = train_with_parity(spot, hosts[0])
    generation = spot.formation(hosts[0])["epoch"]
    spot.lose(hosts.pop())
    hosts.append(spot.host(1))
    reached = spot.train(hosts[0], after=generation)
    assert restored_step(spot, hosts[0]) >= protected
    assert main(["save", str(hosts[0].run_dir)]) == 0
    wait_for(lambda: spot.store.find().step >= reached)
    with spot.in_mid_upload(hosts[0], rank=1) as unfinished:
        spot.lose(*hosts)
    saved = spot.store.find().step
    assert saved < unfinished

    spot.env["STEPS"] = str(saved + 20)
    spot.job("--nnodes=2", "spot=other", same_endpoint=True)
    hosts = [spot.host(node) for node in range(2)]
    assert [host.wait(240) for host in hosts] == [0, 0]
    assert restored_step(spot, hosts[0]) == saved
    assert spot.store.ownership.read().state is OwnerState.RELEASED

    for name, value in READ_ONLY.items():
        monkeypatch.setenv(name, value)
    assert spot.require_plain_weights() == saved + 20
    with closing(Place(spot.uri, QUICK)) as place, pytest.raises(StoreRefusedError):
        place.put("a", b"x")
