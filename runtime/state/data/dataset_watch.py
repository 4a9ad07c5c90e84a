"""What a resume does if the data is not the saved run's: it says so, or starts the data anew."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import ConfigError
from ftrain.runtime.state.data.dataset_summary import describe_shard, has_subset, summarize
from ftrain.runtime.state.data.parts import DataParts
from ftrain.runtime.state.data.position import DataPosition
from ftrain.runtime.state.data.resize import RESIZE, examine


class DatasetWatch:
    """Compares the data, as the script's set-up left it, with that of a restored snapshot.

    The Session's ``objects`` may include parts of the data.  The data starts anew only after a
    snapshot of a lower ``stage`` (``checkpoint.data_stage``), however often the ranks restart.
    """

    def __init__(self, position: DataPosition, objects: Mapping[str, Any], stage: int) -> None:
        self._position, self._stage = position, stage
        self._summary = summarize(position.data)
        if (source := position.resharder.shard_source) is not None:
            self._summary |= describe_shard(source, listed=source is position.data)
        self._seed = position.seed
        self.has_changed = False  # since the restored snapshot, as far as the summaries tell
        parts = DataParts(position.data).parts.values() if stage else ()
        self._parts = [one for one in objects.values() if any(one is part for part in parts)]
        self._initial = b""
        if stage:
            self._initial = encode_tree([position.state(), [o.state_dict() for o in self._parts]])

    def state(self) -> dict[str, Any]:
        """The dataset summary and the data stage, to store in a snapshot."""
        return {**self._summary, "stage": self._stage}

    def load(self, small: Mapping[str, Any], note: Callable[[str], None]) -> bool:
        """Bring the data to the snapshot's position; returns False if it starts anew instead."""
        saved, position = small.get("dataset"), self._position
        stage = saved["stage"] if saved else 0
        if self._stage > stage:
            self._start_anew()
            note(f"data stage {self._stage}: the data starts anew at step {small['step']}")
            return False
        self._stage = stage
        state, change = small["data"], None
        if RESIZE in small:
            state, change = examine(small[RESIZE], position, small, self._summary)
        if saved is None:  # stored by a release that did not seed the set-up
            risky = small["data"]["seed"] != self._seed and has_subset(position.data)
            change = "may have been split differently, because the script sets no seed" * risky
        elif change is None:
            change = difference(saved, self._summary)
        if change:
            note(
                f"the dataset {change}. Training continues at the saved position, so samples may "
                "be repeated or left out. To keep the weights and start the data anew, launch with "
                f"--continue checkpoint.data_stage={stage + 1}. If the data should be the same, "
                "seed whatever splits or shuffles it"
            )
        self.has_changed = bool(change and saved)
        position.dataset_changed = bool(change)
        position.load(state)
        return True

    def follow_peer(self, small: Mapping[str, Any]) -> None:
        """The position is now that of another replica group, and so is its stage."""
        self._stage = max(self._stage, small.get("dataset", {}).get("stage", 0))

    def _start_anew(self) -> None:
        if self._position.data is None:
            raise ConfigError(
                f"checkpoint.data_stage={self._stage} needs Session(data=...): leave it out, or "
                "with ftrain.attach() load the weights in a new run directory"
            )
        position, states = decode_tree(self._initial)
        for part, state in zip(self._parts, states, strict=True):
            part.load_state_dict(state)
        self._position.load(position)


def difference(saved: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """How two summaries differ, completing "the dataset ..."; empty if no difference is known."""
    if "samples" not in saved or "samples" not in now:
        return ""
    has = now.get("distinct", now["samples"])
    if saved["samples"] != now["samples"]:
        # Earlier releases have stored only the sum, in which a dataset counts as often as now.
        had = saved.get("distinct", saved["samples"] * (has or 1) // (now["samples"] or 1))
        return f"has changed: it has {has} samples, and had {had}"
    same_rows = "rows" in saved and saved["rows"] == now.get("rows")
    if saved["digest"] != now["digest"] and not same_rows:
        return f"has changed: its {has} samples are other ones, or in another order"
    return ""
