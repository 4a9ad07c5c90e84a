"""A job measures its transfers, plans with their rates, and shows the long ones."""

import signal
from contextlib import ExitStack

import pytest
from launching import launched, wait_for
from sharded_job import SOURCE

from ftrain.comms.files.disk_faults import DiskFault, disk_fault
from ftrain.launch.reporting.status import read_status, status_text


def see_progress(launch, what):
    """Wait until the terminal and the status show the transfer."""

    def shows(text):
        return any(what in line and "B/s, about " in line for line in text.splitlines())

    wait_for(lambda: shows(launch.shown))
    wait_for(lambda: shows(status_text(read_status(launch.run_dir), single_job=True)))


@pytest.mark.end_to_end
def test_a_job_plans_with_its_rates_and_shows_a_slow_save_and_read(tmp_path):
    options = (
        "--local-nodes=2",
        "--nproc-per-node=1",
        "launch.stop_grace_s=300",
        "snapshot.chunk_bytes=1048576",
        "snapshot.parity_lag_max=1",
    )
    arguments, slow = (10**6, 2048, 0.1), DiskFault(bytes_per_s=1e6)  # 25 MB a node
    with launched(tmp_path, SOURCE, *options, arguments=arguments) as launch:
        wait_for(lambda: any(e["data"]["fetched_bytes"] > 2e7 for e in launch.events("parity")))
        wait_for(lambda: launch.events("worth"))
        launch.kill("ftrain.launch.coordinator")
        wait_for(lambda: "every node runs on" in str(launch.events("phase")))
        launch.kill("ftrain.launch.agent")
        restore = wait_for(lambda: launch.events("incident"))[0]["restore"]
        assert restore["level"] == "parity"
        assert [(e["level"], e["measured"]) for e in restore["estimates"]] == [
            ("parity", True),
            ("fresh", False),
        ]
        with disk_fault(launch.run_dir / "state", "slow", slow):
            launch.popen.send_signal(signal.SIGTERM)
            see_progress(launch, "to write the checkpoint")
        assert launch.wait() == 75
    arguments = (launch.events("published")[-1]["version"]["step"] + 2, *arguments[1:])
    with ExitStack() as fault:
        fault.enter_context(disk_fault(launch.run_dir / "state", "slow", slow))
        with launched(tmp_path, SOURCE, "--continue", *options, arguments=arguments) as launch:
            see_progress(launch, "to be read")
            fault.close()
            assert launch.wait() == 0
