"""A Trainer whose imports are all lazy is attached, and its incident names the workers' cost."""

import re
import sys

import pytest
from launching import launched

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15"),
]

JOB = """
import sys, time
lazy import torch
lazy from transformers import Trainer, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

if __name__ == "__main__":
    print("imported early:", "transformers" in sys.modules)
    torch.manual_seed(0)
    data = [{"x": x} for x in torch.randn(64, 4)]
    arguments = TrainingArguments(
        "out", max_steps=8, use_cpu=True, report_to=[], save_strategy="no", disable_tqdm=True,
        dataloader_num_workers=1,
    )
    collate = torch.utils.data.default_collate
    Trainer(Net(4, 1), arguments, collate, data).train()
else:
    time.sleep(1)  # the workers' start is slow on any machine
"""


@pytest.mark.usefixtures("cold_start")
def test_a_trainer_that_is_imported_lazily_is_attached(tmp_path):
    faults = "faults=kill_rank", "faults.rank=0", "faults.at_step=5"
    with launched(tmp_path, JOB, "--attach", *faults, checks="exact") as launch:
        assert launch.wait(300) == 0
    assert re.search("imported early: (.*)", launch.shown)[1] == "False"
    (incident,) = launch.events("incident")
    assert "from memory" in incident["text"]
    cost = r'workers took (\S+) s to start, which multiprocessing_context="fork" avoids'
    assert 1 <= float(re.search(cost, incident["text"])[1]) <= incident["restart_s"]
