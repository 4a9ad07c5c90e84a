"""The benchmark of spot machines runs, and its page has today's calculated figures."""

from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def spot(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    import spot

    return spot


@pytest.mark.parametrize("costly", [False, True])
def test_the_page_has_the_calculated_losses(spot, costly):
    page = (ROOT / "docs/reference/benchmarks.md").read_text()
    for hours in spot.LIFETIMES_H:
        shares = spot.losses(hours, costly=costly).values()
        assert " | ".join([f"{hours} h", *(f"{100 * share:.2f} %" for share in shares)]) in page


@pytest.mark.parametrize("busy_share", [0.5, 1.0])
def test_the_page_has_the_losses_on_busier_cores(spot, busy_share):
    page = (ROOT / "docs/reference/benchmarks.md").read_text()
    rows = [spot.losses(hours, costly=False, busy_share=busy_share) for hours in spot.LIFETIMES_H]
    assert "{:.2f}, {:.2f} and {:.2f} %".format(*(100 * row["No notice"] for row in rows)) in page


@pytest.mark.slow
def test_every_byte_of_the_state_is_counted(spot):
    ratios = spot.downloads(width=96)
    assert min(ratios.values()) > 1
    assert ratios[spot.SAVED_RANKS] < 1.1
