"""Decides whether an elastic job's new size works, and returns to the last one that did if not."""

from __future__ import annotations

from dataclasses import replace

from ftrain.comms.protocol.messages import FailureKind
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.transitions import Phase


class SizeTrials:
    """A size is **proven** once a step is complete.  A job that can't use a new one is **pinned**.

    Unless the job is ``elastic``, no method does anything.
    """

    def __init__(self, journal: Journal, nodes: JobNodes, *, elastic: bool) -> None:
        self._journal = journal
        self._nodes = nodes
        self._elastic = elastic

    def entered(self, phase: Phase) -> None:
        """The phase has changed.  If the ranks run, their size is proven."""
        proven = self._journal.hard.size.proven
        if self._elastic and phase is Phase.RUNNING and proven != self._nodes.size:
            self._journal.update_size(proven=self._nodes.size, proven_before=proven)

    def classify(self, trouble: Trouble) -> Trouble:
        """``trouble``, with the kind RESIZE for exactly the errors that another size may cure."""
        if not self._elastic:
            return trouble
        sizes = self._journal.hard.size
        # A usage error at a new size does not end the job: the state may not be reshardable.
        if sizes.proven not in (0, self._nodes.size):
            return _with_kind(trouble, FailureKind.USAGE, FailureKind.RESIZE)
        # A failed resize does end the job if there is no size to return to.
        if not sizes.proven_before:
            return _with_kind(trouble, FailureKind.RESIZE, FailureKind.USAGE)
        return trouble

    def pin(self, trouble: Trouble) -> None:
        """If the size has caused ``trouble``, keep the last one that worked for this launch."""
        journal = self._journal
        nodes = self._nodes
        cause = next((f.cause for f in trouble.failures if f.kind == FailureKind.RESIZE), "")
        if not (self._elastic and cause) or journal.hard.size.pinned:
            return
        # The damage may have shown only after the first step, when the size counted as proven.
        sizes = journal.hard.size
        size = sizes.proven_before if sizes.proven == nodes.size else sizes.proven
        why = f"it can't run on {nodes.size} nodes: {cause}"
        journal.update_size(proven=size, proven_before=0, pinned=why)
        journal.update(judged_epoch=journal.hard.epoch, failures_in_row=0)
        nodes.quarantine.nodes_min = size
        nodes.quarantine.check_all(nodes.roster.present())
        journal.say("warning", f"the job stays at {size} nodes, because {why}", {})


def _with_kind(trouble: Trouble, old: FailureKind, new: FailureKind) -> Trouble:
    failures = (replace(f, kind=new) if f.kind == old else f for f in trouble.failures)
    return replace(trouble, failures=tuple(failures))
