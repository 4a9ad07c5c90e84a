"""The example adapter passes the conformance test, and faulty adapters fail it."""

import pytest
import test_adapters
from acme_package import install_acme
from framework_runs import FRAMEWORKS

from ftrain.testing import assert_adapter_conforms

_fresh = test_adapters._fresh


@pytest.mark.end_to_end
def test_the_example_conforms(tmp_path):
    install_acme(tmp_path)
    assert_adapter_conforms("--nproc-per-node=2", tmp_path / "acme_trainer.py")


@pytest.mark.end_to_end
def test_an_adapter_that_loses_state_does_not(tmp_path):
    install_acme(tmp_path)
    adapter = tmp_path / "acme_adapter.py"
    adapter.write_text(adapter.read_text().replace("trainer=trainer,", ""))
    with pytest.raises(AssertionError, match=r"differs from torchrun's.*not restore all state"):
        assert_adapter_conforms(tmp_path / "acme_trainer.py")


# As transformers' examples do, it continues from the newest checkpoint in its output directory.
HUGGING_FACE = """
import sys, torch, transformers
from transformers.trainer_utils import get_last_checkpoint

class Net(torch.nn.Sequential):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Resuming(transformers.Trainer):
    def train(self):
        return super().train(resume_from_checkpoint=get_last_checkpoint(self.args.output_dir))

transformers.set_seed(0)
arguments = transformers.TrainingArguments(
    sys.argv[1], use_cpu=True, num_train_epochs=4, save_steps=4, learning_rate=0.01,
    per_device_train_batch_size=2, report_to="none", disable_tqdm=True,
)
model, rows = Net(torch.nn.Dropout(0.1), torch.nn.Linear(4, 1)), torch.randn(6, 4)
Resuming(model, arguments, train_dataset=[{"x": row} for row in rows]).train()
"""


@pytest.mark.end_to_end
def test_the_adapter_for_hugging_face_conforms(tmp_path, warm_imports):
    (tmp_path / "train.py").write_text(HUGGING_FACE)
    with warm_imports(*FRAMEWORKS):
        assert_adapter_conforms(tmp_path / "train.py", "{output}")
