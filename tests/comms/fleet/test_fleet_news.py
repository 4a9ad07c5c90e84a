"""The line that tells of a change of the membership."""

from __future__ import annotations

import pytest

from ftrain.comms.fleet.protocol.messages import Member, View
from ftrain.comms.fleet.protocol.notices import view_change_notice


def view(*members: int, lost: tuple[int, ...] = ()) -> View:
    return View(1, tuple(Member(number, 1) for number in members), lost=lost)


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        (view(), view(1, 0), "the fleet begins with replica groups 0, 1"),
        (view(0), view(0, 7), "replica group 7 has joined: the fleet now has groups 0, 7"),
        (view(0, lost=(7,)), view(0, 7), "replica group 7 is back: the fleet now has groups 0, 7"),
        (view(0, 7), view(), "replica groups 0, 7 have left: the fleet is empty"),
        (
            view(0, 1, 2),
            view(0, 2, 1),
            "the ring has another order: the fleet now has groups 0, 1, 2",
        ),
        (
            view(*range(1000)),
            view(0, 1, *range(3, 1000)),
            "replica group 2 has left: the fleet now has groups 0, 1, 3-999",
        ),
    ],
)
def test_changes_in_order(old: View, new: View, text: str) -> None:
    assert view_change_notice(old, new, {}, "", 1).text == text


def test_who_is_lost_is_told_from_who_left_and_with_the_reason() -> None:
    news = view_change_notice(view(0, 1, 2), view(0), {1: "it does not answer"}, "a halt", 2)
    assert news.text == (
        "replica group 1 is lost (it does not answer); replica group 2 has left: the fleet now"
        " has group 0; it waits, because it takes 2 (fleet.groups_min)"
    )
    assert (news.data["gone"], news.data["lost"]) == ([1, 2], [1])


def test_a_halt_that_costs_nobody_says_what_it_was_for() -> None:
    news = view_change_notice(view(0, 1), view(0, 1), {}, "peer 0 lost peer 1", 1)
    assert (
        news.text
        == "all connections are made anew (peer 0 lost peer 1): the fleet now has groups 0, 1"
    )
