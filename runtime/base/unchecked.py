"""Words for the checks that a launch has turned off, which the launcher and the ranks share."""

from __future__ import annotations

from ftrain.configs.schema import FtrainConfig
from ftrain.runtime.base.patching.catalog import FINGERPRINTS, UNSAVED_VALUES

_SUBJECTS = {FINGERPRINTS.key: "edits", UNSAVED_VALUES.key: "unsaved values"}


def unchecked_note(config: FtrainConfig, uncompared: str = "") -> str:
    """What to add to a line about a run's state; "" if everything was checked.

    ``uncompared`` is what the comparison with the saved run has left out, if there was one.
    """
    off = config.launch.disabled_features
    notes = []
    if uncompared and FINGERPRINTS.key not in off:
        notes.append(f"not compared: {uncompared}")
    if subjects := [subject for key, subject in _SUBJECTS.items() if key in off]:
        notes.append(f"{' and '.join(subjects)} are not checked")
    return "".join(f"; {note}" for note in notes)
