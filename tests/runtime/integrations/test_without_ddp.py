"""What Accelerate makes of a single rank's model, in a launch that replaces ``python``."""

from subprocess import PIPE, STDOUT

import pytest
from framework_runs import FRAMEWORKS, start_python
from s3_server import free_port

SCRIPT = """
import accelerate, torch
from accelerate.utils import DDPCommunicationHookType, DistributedDataParallelKwargs
from torch.nn.parallel import DistributedDataParallel
from ftrain.runtime.integrations.accelerate import leave_out_ddp

class Net(torch.nn.Linear):
    def forward(self, x):
        self.computed_in = (y := super().forward(x)).dtype
        return y

def accelerator(**ddp):
    handlers = [DistributedDataParallelKwargs(**ddp)] if ddp else []
    return accelerate.Accelerator(cpu=True, mixed_precision="bf16", kwargs_handlers=handlers)

def check():
    with leave_out_ddp():
        for one in (accelerator(), accelerator(find_unused_parameters=True)):
            model = Net(4, 1)
            assert one.prepare(model) is one.unwrap_model(model) is model
            with one.no_sync(model):
                assert model(torch.ones(4)).dtype == torch.float32
            assert model.computed_in == torch.bfloat16
        assert type(one.prepare_model(model=Net(4, 1), device_placement=False)) is Net
        hooked = accelerator(comm_hook=DDPCommunicationHookType.FP16)
        assert type(hooked.prepare(Net(4, 1))) is DistributedDataParallel
        assert type(hooked.prepare_model(Net(4, 1), None, True)) is Net
    assert type(accelerator().prepare(Net(4, 1))) is DistributedDataParallel

check()
torch.distributed.destroy_process_group()
"""


@pytest.mark.slow
def test_only_a_wrapper_without_effect_is_left_out(tmp_path, warm_imports):
    (tmp_path / "train.py").write_text(SCRIPT)
    variables = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    options = {"variables": variables, "stdout": PIPE, "stderr": STDOUT, "text": True}
    with warm_imports(*FRAMEWORKS), start_python(tmp_path, **options) as job:
        shown = job.communicate()[0]
    assert job.returncode == 0, shown
