"""Three epochs on a streaming library's loader: in a loop of its own, or under a trainer."""

import atexit
import multiprocessing
import os
import signal
import sys
import types

import torch
import torch.distributed as dist
from framework_job import OPTIONS, WITH_FTRAIN, at, report

import ftrain
from ftrain.runtime.state.data import replay

sys.path.append(OPTIONS["files"])
import stream_cases as cases

multiprocessing.set_start_method("fork", force=True)  # the streams can't be pickled

EPOCHS = 3
replay.RELOADED_MAX = OPTIONS.get("reloaded_max", replay.RELOADED_MAX)


class Model(torch.nn.Module):
    """Its weights depend on every batch, on their order, and on dropout."""

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(1, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1)
        )

    def forward(self, x):
        x = torch.as_tensor(x).float()[:, None]
        return {"loss": (self.layers(x / cases.SIZE) - x.sin()).square().mean()}


def make_loader():
    return cases.build(OPTIONS["library"], OPTIONS["files"], **OPTIONS["loader"])


def own_loop():
    dist.init_process_group("gloo")
    loader, seen = make_loader(), []
    if OPTIONS["library"] == "mosaic":  # its shared memory would refuse the cache to a restart
        _unread = cases.build("mosaic", OPTIONS["files"], cache="validation")
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    session = types.SimpleNamespace(epochs=range, steps=lambda: enumerate(loader))
    if WITH_FTRAIN:
        session = ftrain.Session(model=parallel, optimizer=optimizer, data=loader)
        seen = session.state.setdefault("seen", [])
    for epoch in session.epochs(EPOCHS):
        cases.set_epoch(loader, epoch)
        for _, batch in session.steps():
            at("step", len(seen))
            seen.append([epoch, cases.numbers(batch)])
            parallel(seen[-1][1])["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
        at("epoch_end", epoch)
    report(model, seen=seen)
    return locals()


def trainer():
    import transformers

    class Kills(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            at("step", state.global_step)

    arguments = transformers.TrainingArguments(
        "output",
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=18,
        learning_rate=0.01,
        per_device_train_batch_size=cases.BATCH,
        dataloader_num_workers=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    stream = cases.huggingface_stream(shuffle=10)
    trainer = transformers.Trainer(model, arguments, train_dataset=stream, callbacks=[Kills()])
    if WITH_FTRAIN:
        ftrain.attach(trainer)
    trainer.train()
    report(model, steps=trainer.state.global_step)
    return locals()


def lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def train_dataloader(self):
            return make_loader()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

        def training_step(self, batch):
            at("step", self.global_step)
            return self.model(batch)["loss"]

    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=EPOCHS, barebones=True
    )
    if WITH_FTRAIN:
        ftrain.attach(trainer)
    trainer.fit(Module())
    report(model, steps=trainer.global_step)
    return locals()


torch.manual_seed(0)
model = Model()
# Nothing is destroyed: tearing down DDP, gloo and the loader can hang or abort a plain process.
kept = globals()[OPTIONS["loop"]]()
if not WITH_FTRAIN:
    dist.barrier()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for worker in torch.multiprocessing.active_children():
        worker.kill()
        worker.join()
    if OPTIONS["library"] == "mosaic":
        atexit._run_exitfuncs()  # removes its shared memory
    os._exit(0)
