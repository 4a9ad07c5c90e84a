"""Imported by survivors_job.py.  It leaves behind what a second run in one process must not see."""

import logging
import os

from torch import nn

RANK = int(os.environ["RANK"])
logging.basicConfig(filename=f"log{RANK}.txt", level=logging.INFO, format="%(message)s")


class Middle(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs).tanh()


def halved(dropout):
    return lambda *args, **kwargs: dropout(*args, **kwargs) / 2


nn.functional.dropout = halved(nn.functional.dropout)
