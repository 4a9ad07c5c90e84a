"""Makes the end of a job with direct uploads true of its bucket.

Its machines may be deleted as soon as it exits.  So 0 means that the last step is in the bucket,
and 75 that the same command resumes on any machines.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, EXIT_SAVED, MembershipHard

PREFIX_LOST = "another job has its checkpoint.remote"  # as the cause of a stop


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketFacts:
    """What is where at the end of a launch."""

    place: str
    uploaded_step: int  # of the newest checkpoint in the bucket; -1: none is known
    trained_step: int = 0  # of this launch's newest update
    only_on_disk: str = ""  # if the last checkpoint is: in which directory, and why


def end_with_bucket(end: EndJob, hard: MembershipHard, facts: BucketFacts) -> EndJob:
    """The exit code and the reason, in place of those that the membership machine has chosen."""
    code = end.exit_code
    uploaded = facts.uploaded_step
    is_stop = bool(hard.stop_cause) and hard.stop_cause != PREFIX_LOST and not hard.giving_up
    resumes = f"the next launch uses the checkpoint of step {uploaded} in {facts.place}"
    there = resumes if uploaded >= 0 else f"no checkpoint is known to be in {facts.place}"
    if facts.only_on_disk:
        assert hard.durable is not None
        if code == 0 or (code in (EXIT_SAVED, EXIT_FAILED) and not hard.giving_up):
            code = EXIT_SAVED if is_stop and uploaded >= 0 else EXIT_FAILED
        reason = (
            f"{end.reason}. But step {hard.durable.step} is only in {facts.only_on_disk}. On this"
            f" machine, the next launch uploads it. Without this disk, {there}"
        )
        return EndJob(code, reason)
    if code == 0 and facts.trained_step > max(0, uploaded):
        return EndJob(EXIT_FAILED, f"{end.reason}. But step {facts.trained_step} is lost: {there}")
    if not is_stop or uploaded < 0:
        return end
    if code == EXIT_SAVED and not hard.formations:
        return EndJob(code, f"stopped ({hard.stop_cause}) before the start; {resumes}")
    if code == EXIT_FAILED and hard.durable is not None:
        is_named = "the next launch" in end.reason
        return EndJob(EXIT_SAVED, end.reason if is_named else f"{end.reason}; {resumes}")
    return end
