"""The user's health command in a running job."""

from __future__ import annotations

from pathlib import Path

import pytest
from launching import launched

pytestmark = pytest.mark.usefixtures("no_other_children")


@pytest.mark.end_to_end
def test_the_launch_refuses_it_before_anything_starts(tmp_path: Path):
    with launched(tmp_path, "print('began')", "detection.health_command=no-such-check") as launch:
        assert launch.wait() == 2
    assert launch.shown.splitlines() == [
        "ftrain: detection.health_command: 'no-such-check' is not an executable program on this"
        " host: install it, or give its path"
    ]
