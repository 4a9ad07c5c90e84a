"""``Session(config=...)`` under plain torchrun."""

import subprocess
import sys

import pytest
import test_session_config
from test_session_config import HEAD, SETTINGS, saved

warm = test_session_config.warm


@pytest.mark.end_to_end
def test_under_torchrun(tmp_path):
    (tmp_path / "a.yaml").write_text(SETTINGS)
    body = "import torch.distributed as d\nd.init_process_group('gloo'); torch.manual_seed(0)\n"
    (tmp_path / "job.py").write_text(f"{HEAD}{body}train('a.yaml'); d.destroy_process_group()")
    torchrun = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    subprocess.run([sys.executable, *torchrun.split(), "job.py"], cwd=tmp_path, check=True)
    assert saved(tmp_path / "run/checkpoints") == [4, 6, 7]
