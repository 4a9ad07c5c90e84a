"""``data_job.py SEED...``: trains the script that each seed describes with plain PyTorch, with a
Session, and with a Session that is killed several times.  Prints a line of JSON for each seed."""

import itertools
import json
import os
import random
import signal
import sys
import traceback
import warnings
from pathlib import Path
from types import SimpleNamespace

import torch
from data_samples import DATASETS, SAMPLERS, STREAMS, Wrapper
from torch.utils.data import BatchSampler, DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import ftrain
from ftrain.runtime.state.random_state import seed_everything

EPOCHS, STEPS = 3, 11
OPTIMIZERS = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, 0.01, momentum=0.9),
    "adamw": lambda parameters: torch.optim.AdamW(parameters, 0.01),
    "rmsprop": lambda parameters: torch.optim.RMSprop(parameters, 0.01),
}


def describe(seed):
    choose = random.Random(seed)
    sources = [*SAMPLERS, *STREAMS]
    case = SimpleNamespace(
        source=sources[seed % len(sources)],
        dataset=choose.choice([*DATASETS]),
        loader=choose.choice(["torch", "torch", "stateful", "wrapped"]),
        batching=choose.choice(["size", "size", "drop_last", "batch_sampler", "in_sampler"]),
        workers=choose.choice([0, 0, 0, 1, 2]),
        persistent=choose.random() < 0.4,
        optimizer=choose.choice([*OPTIMIZERS]),
        loop=choose.choice(["flat", "manual", "epochs", "own_set_epoch", "break", "early_break"]),
        peek=choose.random() < 0.2,
        registered=choose.random() < 0.3,
        kills=sorted(choose.sample(range(1, STEPS), 3)),
    )
    if case.dataset == "counting" and case.source in SAMPLERS:  # refused in torch's workers
        case.workers *= case.loader == "stateful"
    if case.source == "lagging" and case.loader == "stateful":  # torchdata needs a true cursor
        case.workers = 0
    case.persistent &= case.workers > 0 and case.source not in ("cursor", "passes", "lagging")
    return case


def differs_from_plain(case):
    """The differences that docs/reference/data.md lists: seeds and epochs inside workers."""
    if case.source in STREAMS:
        return case.persistent
    noisy = case.dataset in ("noisy", "own_rng")
    replayed = case.loader == "wrapped"
    unused_batches = case.peek or "break" in case.loop
    return case.persistent and (
        case.dataset == "nested" or (noisy and (replayed or unused_batches))
    )


def build_data(case):
    """The data, its sampler, and the objects whose set_epoch a plain loop calls."""
    options = {"num_workers": case.workers, "persistent_workers": case.persistent}
    options |= {"batch_size": 3, "drop_last": case.batching == "drop_last"}
    sampler = None
    if case.source in STREAMS:
        dataset = inner = STREAMS[case.source]()
    else:
        dataset = DATASETS[case.dataset]()
        inner = getattr(dataset, "dataset", dataset)
        options |= SAMPLERS[case.source](dataset)
        sampler = options.get("sampler")
        if sampler is not None and case.batching in ("batch_sampler", "in_sampler"):
            batches = BatchSampler(options.pop("sampler"), options.pop("batch_size"), False)
            unbatched = {"sampler": batches, "batch_size": None}
            options |= unbatched if case.batching == "in_sampler" else {"batch_sampler": batches}
    loader = (StatefulDataLoader if case.loader == "stateful" else DataLoader)(dataset, **options)
    data = Wrapper(loader) if case.loader == "wrapped" else loader
    return data, sampler, [one for one in (sampler, inner) if hasattr(one, "set_epoch")]


def train(case, mode):
    seed_everything(1)
    model = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Dropout(0.3), torch.nn.Linear(4, 1))
    optimizer = OPTIMIZERS[case.optimizer](model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
    data, sampler, told = build_data(case)
    if case.peek and not (case.persistent and case.dataset == "counting"):
        next(iter(data))
    flat, seen, session = case.loop in ("flat", "manual"), [], None
    if mode != "plain":
        more = {"sampler": sampler} if case.registered and hasattr(sampler, "state_dict") else {}
        more["total_steps"] = STEPS if flat else None
        session = ftrain.Session(
            model=model, optimizer=optimizer, scheduler=scheduler, data=data, **more
        )
        seen = session.state.setdefault("seen", [])
        Path(f"resumed-{session.step}").touch()

    def step(batch):
        if mode == "killed":
            if session.step in case.kills and not Path(f"killed-{session.step}").exists():
                Path(f"killed-{session.step}").touch()
                session._lifecycle.generation.backend.finish()  # the seed decides where it resumes
                os.kill(os.getpid(), signal.SIGKILL)
            if session.step + 1 in case.kills:
                session.save()
        seen.append(batch.tolist())
        model(batch.float().reshape(-1, 1)).tanh().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    def plain_epochs():
        for epoch in range(STEPS if flat else EPOCHS):
            for one in told:
                one.set_epoch(epoch)
            yield epoch

    if flat and session is None:
        for batch in itertools.islice((batch for _ in plain_epochs() for batch in data), STEPS):
            step(batch)
    elif case.loop == "flat":
        for _, batch in session.steps():
            step(batch)
    elif case.loop == "manual":
        while session.begin_step():
            step(session.batch)
            session.end_step()
    else:
        for epoch in session.epochs(EPOCHS) if session else plain_epochs():
            for one in told if case.loop == "own_set_epoch" else ():
                one.set_epoch(epoch + 100)
            for number, batch in session.steps() if session else enumerate(data):
                index = session.batch_index if session else number
                if case.loop == "early_break" and index == 3:
                    break
                step(batch)
                if case.loop == "break" and index == 2:
                    break
            scheduler.step()
            shared = getattr(data, "generator", None) or getattr(sampler, "generator", None)
            seen.append(torch.rand(1, generator=shared).item())  # as a validation loader would
    weights = [parameter.tolist() for parameter in model.parameters()]
    return [*seen, weights, torch.rand(1).item(), random.random()]


def run(case, mode, folder):
    """Train in a child process, and again for as long as it is killed."""
    folder.mkdir()
    while True:
        if (pid := os.fork()) == 0:
            os.chdir(folder)
            try:
                result = train(case, mode)
            except Exception:
                result = [mode, traceback.format_exc()]
            Path("result").write_text(json.dumps(result))
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for worker in torch.multiprocessing.active_children():
                worker.kill()
            os._exit(0)
        if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != -signal.SIGKILL:
            return json.loads((folder / "result").read_text())


def main():
    torch.multiprocessing.set_start_method("fork", force=True)  # not that of the test process
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", ".*could not reproduce")
    for seed in map(int, sys.argv[1:]):
        case = describe(seed)
        modes = ["undisturbed", "killed"] + ["plain"] * (not differs_from_plain(case))
        results = {mode: run(case, mode, Path(f"{seed}-{mode}")) for mode in modes}
        resumed = sorted(int(path.name[8:]) for path in Path(f"{seed}-killed").glob("resumed-*"))
        print(json.dumps({"case": vars(case), "resumed": resumed, **results}), flush=True)


if __name__ == "__main__":
    main()
