"""A DDP job that uses every optional feature: ``features_job.py plain | healthy | broken``.

``broken`` plants an exception in each feature in turn.  Rank 0 writes result.json.
"""

import argparse
import hashlib
import json
import os
import pkgutil
import signal
import subprocess
import sys
import types
import warnings
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

STEPS, KILLED_IN = 16, 14
MODE = sys.argv[1]
# By the step before which they are planted. Some errors follow the script's own call.
IN_STEPS = {
    0: "runtime.extensions.checks.unsaved.check:look_at",
    1: "runtime.extensions.resize.per_rank_state:per_rank_entries",
    2: "runtime.extensions.numerics.spikes:unscaled",
    3: "runtime.extensions.numerics.origin:local_part",
    4: "runtime.extensions.diagnosis.step_timer:StepTimer.end_wait",
    5: "runtime.extensions.trackers.history:History.step_ended",
    6: "runtime.step.observers.budget:BudgetObserver._measure",
    7: "runtime.extensions.checks.restart.observer:step_digest",
    8: "runtime.extensions.numerics.overflows:isinstance",  # all that it calls without a scaler
}


def plant(place):
    def fail(*args, **kwargs):
        raise ZeroDivisionError(f"planted in {place}")

    if MODE == "broken":
        module, _, path = place.partition(":")
        owner, _, name = path.rpartition(".")
        setattr(pkgutil.resolve_name(f"ftrain.{module}:{owner}"), name, fail)


def break_the_set_up():
    import pdb

    plant("launch.worker.import_recorder:own_file_of")
    import torch._inductor.codecache
    from torch._inductor.remote_cache import LocalCacheBackend

    assert __import__("colorsys").rgb_to_hls(0, 0, 0) == (0, 0, 0)
    plant("runtime.extensions.fast_restart.compiler.caches:_RankCaches._relative")
    assert LocalCacheBackend().get(__file__) == Path(__file__).read_bytes()
    plant("launch.worker.start_errors:rank_environment")
    argparse.ArgumentParser("features").print_help()
    plant("runtime.base.notices:_warning_module")
    warnings.warn("the script's own warning", stacklevel=1)
    plant("launch.common.processes.shared_segments:suppress")
    segment = SharedMemory(create=True, size=1)
    segment.close()
    segment.unlink()
    plant("launch.worker.launcher_guard:refuse_launcher")
    subprocess.run(["true"], check=True)
    plant("launch.worker.debugger:_terminal")
    debugger = pdb.Pdb(nosigint=True, readrc=False)
    debugger.cmdqueue.append("continue")
    debugger.set_trace()
    plant("runtime.extensions.fast_restart.cache.cached:save_result")
    assert __import__("ftrain").cached(lambda: 7)() == 7
    plant("runtime.step.monitor.step_counter:_turn")
    torch.optim.SGD([torch.zeros(1)]).step()
    break_a_trainers_save()
    plant("runtime.extensions.own_checkpoints.disk_space:_TorchSaves._writing")
    torch.save(7, path := f"seven{os.environ['RANK']}.pt")
    assert torch.load(path, weights_only=True) == 7
    plant("runtime.extensions.experiment.weights:_note_loaded")
    assert not torch.nn.Identity().load_state_dict({}).missing_keys
    plant("runtime.state.data.worker_signals:_block")
    plant("runtime.extensions.resize.check:Update")
    plant("runtime.extensions.fast_restart.initial_weights.record:Record.add")


def break_a_trainers_save():
    from ftrain.comms.environment import rank_environment
    from ftrain.runtime.base.patching.patches import Patches
    from ftrain.runtime.integrations.trainer_files import TrainerFiles

    plant("runtime.integrations.trainer_files:TrainerFiles._changing")
    settings = types.SimpleNamespace(output_dir="output", global_step=1)
    trainer = types.SimpleNamespace(args=settings, state=settings, _save_checkpoint=lambda: "saved")
    with Patches() as patches:
        TrainerFiles(rank_environment()).follow_huggingface(trainer, patches)
        assert trainer._save_checkpoint() == "saved"


def replaced_names():
    """Attributes of other libraries that hold ftrain's code, found without asking ftrain."""

    def is_ours(value):
        value = value.__func__ if type(value) in (classmethod, staticmethod) else value
        value = value.__func__ if type(value) is types.MethodType else value
        return type(value) is types.FunctionType and (
            value.__globals__.get("__name__", "").startswith("ftrain.")
            or is_ours(vars(value).get("__wrapped__"))
        )

    found = set()
    for name, module in list(sys.modules.items()):
        if not name.startswith(("ftrain", "__main__", "__mp_main__")):
            for key, value in list(getattr(module, "__dict__", {}).items()):
                is_class = issubclass(type(value), type) and "ftrain" not in str(value.__module__)
                members = vars(value) if is_class else {key: value}
                found |= {one for one, member in members.items() if is_ours(member)}
    kernels = torch._C._dispatch_get_registrations_for_dispatch_key("BackendSelect")
    return sorted(found | {"c10d" for one in kernels if "c10d" in one})


def train():
    rank, first_attempt = int(os.environ["RANK"]), os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    if MODE == "broken" and first_attempt:
        break_the_set_up()
    elif MODE == "broken":
        plant(IN_STEPS[7])
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    layers = torch.nn.Linear(1024, 2048), torch.nn.Dropout(), torch.nn.Linear(2048, 64)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    samples = torch.randn(2, STEPS, 1024)[rank]
    # Only a forked worker inherits the error that is planted in worker_signals.
    data = DataLoader(
        samples, num_workers=1, multiprocessing_context="fork", generator=torch.Generator()
    )
    if MODE == "plain":
        steps = enumerate(data)
    else:
        import ftrain

        steps = ftrain.Session(model=model, optimizer=optimizer, data=data).steps()
    for step, batch in steps:
        if (
            first_attempt and step in IN_STEPS and (rank == 1 or step % 4)
        ):  # some fail on one rank only
            plant(IN_STEPS[step])
        model(batch).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if step == KILLED_IN and MODE != "plain" and first_attempt and rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
    if rank == 0:
        weights = b"".join(one.detach().numpy().tobytes() for one in model.parameters())
        finders = sum(type(one).__module__.startswith("ftrain.runtime") for one in sys.meta_path)
        result = {"digest": hashlib.sha256(weights).hexdigest(), "finders": finders}
        Path("result.json").write_text(json.dumps(result | {"replaced": replaced_names()}))


if __name__ == "__main__":
    train()
    dist.destroy_process_group()  # after DDP is freed: see CONTRIBUTING.md
