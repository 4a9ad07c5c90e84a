"""The fleet coordinator's messages to the user: refused joins, view changes and faulty links."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from ftrain.comms.fleet.protocol.messages import Farewell, KnownStep, MatchingSettings, View
from ftrain.comms.fleet.protocol.routing import Link
from ftrain.comms.protocol.messages import Notice


def refusal(
    member: int, terms: MatchingSettings, wanted: MatchingSettings, *, run_ended: bool
) -> tuple[str, Farewell] | None:
    """Why a member may not join and whether it may retry, or None if it may join."""
    if run_ended:
        return "the other replica groups have made the run's last step", Farewell.OVER
    return None if terms == wanted else (_difference(member, terms, wanted), Farewell.UNFIT)


def _difference(member: int, terms: MatchingSettings, wanted: MatchingSettings) -> str:
    shared = {name for name, _ in terms} & {name for name, _ in wanted}
    if any(one[0] in shared and one not in wanted for one in terms):
        # A setting differs.  Those that only one side reports are its consequence: leave them out.
        terms, wanted = (tuple(one for one in side if one[0] in shared) for side in (terms, wanted))
    own = [f"{name} is {value}" for name, value in terms if (name, value) not in wanted]
    theirs = [f"{name} is {value}" for name, value in wanted if (name, value) not in terms]
    return (
        f"{' and '.join(own) or 'less is said'} in replica group {member}, but "
        f"{' and '.join(theirs) or 'less is said'} in the fleet: it has to be the same in all"
    )


def view_change_notice(
    old: View, new: View, lost: Mapping[int, str], why: str, members_min: int
) -> Notice:
    """Describe the change from one view to the next.

    ``lost`` says how each failed member was detected, and ``why`` why the rings halted, if so.
    """
    come = {member.member for member in {*new.members} - {*old.members}}
    gone = {member.member for member in {*old.members} - {*new.members}}
    changes = [
        _told([member for member in lost if lost[member] == how], "is lost", "are lost")
        + f" ({how})"
        for how in sorted({*lost.values()})
    ]
    changes += [
        _told(gone - {*lost}, "has left", "have left"),
        _told(come & {*old.lost}, "is back", "are back"),
        _told(come - {*old.lost}, "has joined", "have joined"),
    ]
    otherwise = f"all connections are made anew ({why})" if why else "the ring has another order"
    groups = _groups(new.numbers).removeprefix("replica ")
    stands = f"now has {groups}" if new.members else "is empty"
    text = f"{'; '.join(filter(None, changes)) or otherwise}: the fleet {stands}"
    if new.members and not old.members:
        text = f"the fleet begins with {_groups(new.numbers)}"
    if 0 < len(new.members) < members_min:
        text += f"; it waits, because it takes {members_min} (fleet.groups_min)"
    who = {"come": sorted(come), "gone": sorted(gone), "lost": sorted(lost)}
    return Notice("fleet", text, {"view": new.number, "members": new.numbers, **who, "why": why})


def missing_text(missing: Sequence[KnownStep], highest: int) -> str:
    """Name the absent groups with newer state than step ``highest``, the present groups' best."""
    if last := [one for one in missing if one.training]:
        step = max(one.step for one in last)
        bound = f", to step {step} or further" if step > highest else ""
        who = f"{_groups([one.member for one in last])}, which trained last{bound}"
    else:
        step = max(one.step for one in missing)
        numbers = [one.member for one in missing if one.step == step]
        who = f"{_groups(numbers)}, which had reached step {step}"
    return f"{who}, while the groups that are here have step {highest}"


def dead_link_notice(link: Link, ring: Sequence[int], *, avoided: bool, silent: bool) -> Notice:
    """Describe a dead link and ``ring``, the new order of the members.

    A ``silent`` link stopped acknowledging data; otherwise two attempts to connect failed.
    """
    symptom = "data is not acknowledged" if silent else "two attempts to connect failed"
    outcome = "the ring avoids it" if avoided else "no ring order was found that avoids it"
    text = f"{_link(link)} is dead ({symptom}, though both groups answer): {outcome}"
    evidence = {"symptom": "unacknowledged" if silent else "unconnected", "ring": list(ring)}
    action = "reroute" if avoided else "report"
    return _verdict("communication_hang", link, text, action, evidence)


def slow_link_notice(link: Link, view: int, rate: float, usual: float, share: float) -> Notice:
    """The verdict on a slow link; rates are in bytes/s, and ``share`` is of wall time."""
    text = (
        f"{_link(link)} is {usual / rate:.1f}× slower than the ring's other links"
        f" ({rate / 1e6:,.2f} against {usual / 1e6:,.2f} MB/s) and busy {share:.0%} of the time"
    )
    evidence = {"bytes_per_s": rate, "others_bytes_per_s": usual, "busy_share": share, "view": view}
    return _verdict("communication_slow", link, text, "report", evidence)


def link_recovered_notice(link: Link, how: str) -> Notice:
    """A verdict on a link no longer holds."""
    return Notice("fleet", f"{_link(link)} {how}", {})


def _verdict(
    syndrome: str, link: Link, text: str, action: str, evidence: Mapping[str, object]
) -> Notice:
    data: dict[str, object] = {"syndrome": syndrome, "location": "link", "links": [list(link)]}
    return Notice("verdict", text, data | {"action": action, "evidence": dict(evidence)})


def _link(link: Link) -> str:
    return f"the link from replica group {link[0]} to {link[1]}"


def _told(members: Collection[int], of_one: str, of_several: str) -> str:
    return f"{_groups(members)} {of_several if len(members) > 1 else of_one}" if members else ""


def _groups(members: Collection[int]) -> str:
    return f"replica group{'s' * (len(members) > 1)} {_listed(members)}"


def _listed(numbers: Collection[int]) -> str:
    """Longer runs as ranges: a fleet of a thousand still fits on a line."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if not runs or runs[-1][-1] != number - 1:
            runs.append([])
        runs[-1].append(number)
    return ", ".join(
        f"{run[0]}-{run[-1]}" if len(run) > 3 else ", ".join(map(str, run)) for run in runs
    )
