"""The data of the jobs for Megatron-LM and Megatron-Bridge, and how tests control their steps."""

import json
import os
import signal
import time
from contextlib import contextmanager
from pathlib import Path

import torch


class Tokens(torch.utils.data.Dataset):
    def __init__(self, length, vocabulary, seed):
        generator = torch.Generator().manual_seed(seed)
        self.tokens = torch.randint(vocabulary, (256, length + 1), generator=generator)

    def __len__(self):
        return len(self.tokens)

    def __getitem__(self, index):
        tokens = self.tokens[index]
        length = len(tokens) - 1
        return {
            "tokens": tokens[:-1],
            "labels": tokens[1:],
            "position_ids": torch.arange(length),
            "loss_mask": torch.ones(length),
        }


def is_nan(step):
    """The loss of step N is NaN if the file ``nan-N`` exists."""
    return Path(f"nan-{step}").exists()


def wait_if_asked(step):
    """Waits in step N while the file ``wait-N`` exists."""
    if (request := Path(f"wait-{step}")).exists():
        pids = {"rank": os.getpid(), "agent": os.getppid()}
        Path(f"{request}-{os.environ['RANK']}").write_text(json.dumps(pids))
    while request.exists():
        time.sleep(0.02)


@contextmanager
def dying_at_exit():
    """If the file ``die-at-exit`` exists, rank 0 dies once when the trainer has exited."""
    try:
        yield
    except SystemExit:
        if os.environ["RANK"] == "0" and (request := Path("die-at-exit")).exists():
            request.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        raise
