"""A launch that can't be reached is refused, while the first site trains on."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest
from launching import Launch, launched, wait_for
from networks import benchmark

pytestmark = pytest.mark.end_to_end

FIREWALL = """
table ip site {
    chain input {
        type filter hook input priority 0
        iifname != lo tcp flags syn / syn,ack tcp dport != 7000 drop
    }
}
"""
SCRIPT = """
import time, torch, ftrain
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6, replicas="sync")
for step, _ in session.steps():
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    open(f"trains-with-{len(session.replica_groups)}", "w").close()
    time.sleep(0.05)
"""


@pytest.mark.skipif(not shutil.which("nft"), reason="needs nftables")
def test_a_refused_site_joins_once_it_follows_the_advice(tmp_path, monkeypatch):
    monkeypatch.setenv("FTRAIN_SECRET", "0123456789abcdef" * 4)
    with benchmark("wan_net") as networks, networks.Wan(2) as wan:
        inside = [("ip", "netns", "exec", wan.namespace(site)) for site in range(2)]
        join = "--join", f"{wan.address(0)}:7000", "fleet.group=1"
        # The second site's firewall admits one port.
        subprocess.run([*inside[1], "nft", "-f", "-"], input=FIREWALL, text=True, check=True)
        port = "fleet.port=7000"
        tokens = "--replica-groups", "1", f"fleet.bind={wan.address(0)}", port, "fleet.silence_s=10"
        with launched(tmp_path, SCRIPT, *tokens, prefix=inside[0]) as first:
            wait_for((tmp_path / "trains-with-1").exists)
            with Launch(tmp_path, *join, run_dir="second", prefix=inside[1]) as refused:
                assert refused.wait() == 2
            problem = f"the first site can't reach the joining site at {wan.address(1)}:"
            assert problem in refused.shown
            assert "ranks listen on random ports: set fleet.port=PORT" in refused.shown
            wait_for(lambda: problem in first.shown)

            command = [*inside[1], sys.executable, "-m", "ftrain.launch.cli", "check-site"]
            checked = subprocess.run(
                [*command, *join, port], capture_output=True, text=True, check=False
            )
            assert checked.returncode == 0, checked.stdout + checked.stderr
            assert "replica group 1" not in first.shown

            with Launch(tmp_path, *join, port, run_dir="second", prefix=inside[1]) as second:
                wait_for((tmp_path / "trains-with-2").exists)
                second.popen.terminate()
                assert second.wait() == 75
            first.popen.terminate()
            assert first.wait() == 75
    assert first.shown.count(problem) == 1
    assert "is lost" not in first.shown
