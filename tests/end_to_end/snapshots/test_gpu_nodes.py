"""A job on a mock GH200 whose page cache has filled the CPUs' memory."""

import errno
import os

import pytest
from launching import launched
from missing_calls import thread_without
from numa_hosts import GH200, numa_host

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.snapshot import pages

pytestmark = [pytest.mark.end_to_end, pytest.mark.usefixtures("cold_start")]

SITE = """
import pathlib, ftrain.snapshot.pages
ftrain.snapshot.pages._ROOT = pathlib.Path({root!r})
"""
SCRIPT = """
import pathlib, torch, ftrain

model = torch.nn.Sequential(torch.nn.Linear(1024, 1024), torch.nn.Linear(1024, 8))
model[0].requires_grad_(False)
optimizer = torch.optim.AdamW(model[1].parameters())
for _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=6).steps():
    model(torch.ones(1024)).sum().backward()
    optimizer.step()
    pathlib.Path("numa_maps").write_text(pathlib.Path("/proc/self/numa_maps").read_text())
"""


@pytest.fixture(autouse=True)
def gh200(tmp_path, monkeypatch):
    nodes = GH200 | {0: ("0-71", 480000, 0)}
    root = numa_host(tmp_path / "host", nodes, cached={0: 400000}, nvidia=True)
    (root / "sitecustomize.py").write_text(SITE.format(root=str(root)))
    monkeypatch.setenv("PYTHONPATH", str(root), prepend=os.pathsep)


def train(folder):
    """The launch's output, and the kernel's policy for each part of the snapshot memory."""
    with launched(folder, SCRIPT) as job:
        assert job.wait() == 0, job.shown
    assert DurableStore(job.run_dir / "checkpoints").find().step == 6
    rows = [line.split() for line in (folder / "numa_maps").read_text().splitlines()]
    return job.shown, [row[1] for row in rows if "memfd:ftrain-rank0" in " ".join(row)]


def test_slots_and_frozen_parameters_are_bound_to_the_cpus_memory(tmp_path):
    if not pages._may_mbind():
        pytest.skip("this kernel or sandbox has no mbind")
    shown, policies = train(tmp_path)
    assert len(policies) >= 3
    assert set(policies) == {"bind:0"}
    assert "SYS_NICE" not in shown


def test_without_mbind_the_job_ends_well_and_is_told_the_remedy(tmp_path):
    with thread_without({"mbind": errno.EPERM}) as docker:
        shown, policies = docker.submit(train, tmp_path).result()
    assert policies == []
    assert "it would take GPU memory" in shown
    assert "--cap-add SYS_NICE" in shown
