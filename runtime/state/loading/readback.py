"""Reads restored tensors back, and compares them with what was written to them.

A source's digests prove only that the right bytes were read.  This check runs after the last write
and finds each region through the tensor itself, so it also notices a wrong address, one tensor that
overwrote another, and a faulty transfer to a GPU.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import torch

from ftrain.checkpoint.boxes import Copy
from ftrain.checkpoint.capture.copying import bytes_of
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.scatter import memory_at
from ftrain.comms.errors import RestoreCheckError
from ftrain.runtime.state.loading.placement import Staging, Target


@dataclass(frozen=True, slots=True)
class Written:
    """A region of a live tensor, and the digest that it has to have."""

    name: str
    flat: torch.Tensor  # the tensor's elements in row-major order
    copy: Copy
    digest: bytes

    def check(self, staging: Staging) -> None:
        """Read the region back; raises RestoreCheckError if its digest differs."""
        region, copy = self.flat, self.copy
        if copy.shape != region.shape:
            region = region[copy.target :].as_strided(copy.shape, copy.target_strides)
        host = region.contiguous() if region.is_cpu else staging.like(region).copy_(region)
        if digest_of(memory_at(host.data_ptr(), host.nbytes)) != self.digest:
            raise mismatch(self.name, region.device)


def written_regions(targets: Iterable[Target]) -> list[Written]:
    """What is to be checked of targets that are finished."""
    return [
        Written(target.tensor.name, flat, copy, digest)
        for target in targets
        if target.written
        for flat in [target.tensor.tensor.detach().contiguous().view(-1)]
        for copy, digest in target.written
    ]


def check_equal(name: str, live: torch.Tensor, saved: torch.Tensor) -> None:
    """Raise RestoreCheckError unless two small dense tensors hold the same bits."""
    ours, theirs = (bytes_of(one.resolve_conj().resolve_neg()).cpu() for one in (live, saved))
    if not torch.equal(ours, theirs):
        raise mismatch(name, live.device)


def mismatch(name: str, device: torch.device) -> RestoreCheckError:
    """The error for a tensor that does not hold what was written to it."""
    return RestoreCheckError(
        f"after the restore, {name} on {device} does not hold the saved values, although the saved "
        "state is intact: check that it shares no memory with another tensor that was saved with "
        "other values, and run `ftrain selftest` on this node to test its devices"
    )
