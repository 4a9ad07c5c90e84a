"""The fleet coordinator's messages to the user: refused joins, view changes and faulty links."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from ftrain.comms.fleet.protocol.messages import Farewell, KnownStep, MatchingSettings, View
from ftrain.comms.fleet.protocol.routing import Link
from ftrain.comms.protocol.messages import Notice


def refusal(
    member: int, terms: MatchingSettings, wanted: MatchingSettings, *, run_ended: bool
) -> tuple[str, Farewell] | None:
    """Return why a group may not join and whether it may retry, or None if it may join.

    ``terms`` are the matching settings of group ``member``, and ``wanted`` are the fleet's.
    """
    if run_ended:
        return "the other replica groups have made the run's last step", Farewell.OVER
    return None if terms == wanted else (_difference(member, terms, wanted), Farewell.UNFIT)


def _difference(member: int, own: MatchingSettings, fleet: MatchingSettings) -> str:
    """Describe how the settings of a joining group differ from the fleet's."""
    shared_names = {name for name, _ in own} & {name for name, _ in fleet}
    if any(name in shared_names and (name, value) not in fleet for name, value in own):
        # A setting differs.  The settings that only one side reports are a consequence of that, so
        # they are left out.
        own = tuple((name, value) for name, value in own if name in shared_names)
        fleet = tuple((name, value) for name, value in fleet if name in shared_names)

    only_own = [f"{name} is {value}" for name, value in own if (name, value) not in fleet]
    only_fleet = [f"{name} is {value}" for name, value in fleet if (name, value) not in own]
    return (
        f"{' and '.join(only_own) or 'less is said'} in replica group {member}, but "
        f"{' and '.join(only_fleet) or 'less is said'} in the fleet: it has to be the same in all"
    )


def view_change_notice(
    old: View, new: View, lost: Mapping[int, str], why: str, members_min: int
) -> Notice:
    """Describe the change from view ``old`` to view ``new``.

    Args:
        lost: for each member that has failed, how that was detected.
        why: why the rings were halted, or "" after an orderly change.
        members_min: the number of members that the fleet needs to train.
    """
    joined = {member.member for member in {*new.members} - {*old.members}}
    gone = {member.member for member in {*old.members} - {*new.members}}
    changes = [
        _clause([member for member in lost if lost[member] == how], "is lost", "are lost")
        + f" ({how})"
        for how in sorted({*lost.values()})
    ]
    changes += [
        _clause(gone - {*lost}, "has left", "have left"),
        _clause(joined & {*old.lost}, "is back", "are back"),
        _clause(joined - {*old.lost}, "has joined", "have joined"),
    ]

    # Without changes of membership, the view either reconnects the rings or reorders them.
    same_members = f"all connections are made anew ({why})" if why else "the ring has another order"
    groups = _groups_text(new.numbers).removeprefix("replica ")
    outcome = f"now has {groups}" if new.members else "is empty"
    text = f"{'; '.join(filter(None, changes)) or same_members}: the fleet {outcome}"
    if new.members and not old.members:
        text = f"the fleet begins with {_groups_text(new.numbers)}"
    if 0 < len(new.members) < members_min:
        text += f"; it waits, because it takes {members_min} (fleet.groups_min)"

    changed = {"come": sorted(joined), "gone": sorted(gone), "lost": sorted(lost)}
    return Notice(
        "fleet", text, {"view": new.number, "members": new.numbers, **changed, "why": why}
    )


def missing_text(missing: Sequence[KnownStep], highest: int) -> str:
    """Name the absent groups that a starting fleet waits for, as the object of "waits for".

    ``highest`` is the highest step of the groups that are present.
    """
    if trained_last := [group for group in missing if group.training]:
        step = max(group.step for group in trained_last)
        bound = f", to step {step} or further" if step > highest else ""
        numbers = [group.member for group in trained_last]
        absent = f"{_groups_text(numbers)}, which trained last{bound}"
    else:
        step = max(group.step for group in missing)
        numbers = [group.member for group in missing if group.step == step]
        absent = f"{_groups_text(numbers)}, which had reached step {step}"
    return f"{absent}, while the groups that are here have step {highest}"


def dead_link_notice(link: Link, ring: Sequence[int], *, avoided: bool, silent: bool) -> Notice:
    """Return the verdict on a dead link.

    Args:
        ring: the new order of the members.
        avoided: that order does without the link.
        silent: the link stopped acknowledging data.  Otherwise two attempts to connect failed.
    """
    symptom = "data is not acknowledged" if silent else "two attempts to connect failed"
    outcome = "the ring avoids it" if avoided else "no ring order was found that avoids it"
    text = f"{_link_text(link)} is dead ({symptom}, though both groups answer): {outcome}"
    evidence = {"symptom": "unacknowledged" if silent else "unconnected", "ring": list(ring)}
    action = "reroute" if avoided else "report"
    return _link_verdict("communication_hang", link, text, action, evidence)


def slow_link_notice(link: Link, view: int, rate: float, usual: float, share: float) -> Notice:
    """Return the verdict on a slow link in the ring of ``view``.

    ``rate`` is the link's rate and ``usual`` that of the other links, in bytes/s.  ``share`` is the
    fraction of wall time for which the link was busy.
    """
    text = (
        f"{_link_text(link)} is {usual / rate:.1f}× slower than the ring's other links"
        f" ({rate / 1e6:,.2f} against {usual / 1e6:,.2f} MB/s) and busy {share:.0%} of the time"
    )
    evidence = {"bytes_per_s": rate, "others_bytes_per_s": usual, "busy_share": share, "view": view}
    return _link_verdict("communication_slow", link, text, "report", evidence)


def link_recovered_notice(link: Link, how: str) -> Notice:
    """Report that a link is healthy again.  ``how`` ends the sentence, as in "works again"."""
    return Notice("fleet", f"{_link_text(link)} {how}", {})


def _link_verdict(
    syndrome: str, link: Link, text: str, action: str, evidence: Mapping[str, object]
) -> Notice:
    """Return a ``verdict`` event about a link: a diagnosis, unrelated to ``verdicts.py``."""
    data: dict[str, object] = {"syndrome": syndrome, "location": "link", "links": [list(link)]}
    return Notice("verdict", text, data | {"action": action, "evidence": dict(evidence)})


def _link_text(link: Link) -> str:
    return f"the link from replica group {link[0]} to {link[1]}"


def _clause(members: Collection[int], singular: str, plural: str) -> str:
    """Return a clause such as "replica groups 1, 2 have left", or "" without ``members``."""
    if not members:
        return ""
    return f"{_groups_text(members)} {plural if len(members) > 1 else singular}"


def _groups_text(members: Collection[int]) -> str:
    return f"replica group{'s' * (len(members) > 1)} {_listed(members)}"


def _listed(numbers: Collection[int]) -> str:
    """List the numbers, with runs of four or more as ranges, so that a thousand fit on a line."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if not runs or runs[-1][-1] != number - 1:
            runs.append([])
        runs[-1].append(number)
    return ", ".join(
        f"{run[0]}-{run[-1]}" if len(run) > 3 else ", ".join(map(str, run)) for run in runs
    )
