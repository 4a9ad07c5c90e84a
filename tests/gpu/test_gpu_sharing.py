"""Which launches share a GPU without being asked to."""

import pytest

from ftrain.configs.parser.resolve import resolve
from ftrain.launch.supervisor.shared_gpu import sharing_notes, with_shared_gpu


@pytest.mark.parametrize(
    ("visible", "overrides", "shares"),
    [
        ("0", "launch.local_nodes=2", True),
        ("0", "launch.nproc_per_node=2", False),  # a real job, whose other GPU is missing
        ("0", "launch.nnodes=2", False),
        ("0", "launch.local_nodes=2 launch.nproc_per_node=2", False),  # LOCAL_RANK would change
        ("", "launch.local_nodes=2", False),
        ("-1", "launch.local_nodes=2", False),
        pytest.param("0,1", "launch.local_nodes=2", False, marks=pytest.mark.gpus(2, shared=False)),
    ],
)
def test_only_local_nodes_share_a_single_gpu(monkeypatch, visible, overrides, shares):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    settings = with_shared_gpu(resolve(overrides.split())).launch
    assert settings.share_gpu == shares
    assert ["share GPU 0" in note for note in sharing_notes(settings)] == [True] * shares


def test_without_a_gpu_a_launch_does_not_claim_to_share_one(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert sharing_notes(resolve(["launch.share_gpu=true"]).launch) == []
