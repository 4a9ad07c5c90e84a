"""Compares two descriptions of an experiment's settings.  No I/O but for a look at moved paths."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ftrain.comms.files.withheld import comparable_path, reveal
from ftrain.runtime.script.guesses import Rules

# The texts of a description, besides plain values.
UNKNOWN = "?"  # not compared
DIGEST = "#"  # begins the text of a long value, of a file, or of many layers' unequal values
_ARRAY = "#array "  # releases up to 0.7.0 have described tensors too
# The first parts of its names.
MODEL_CONFIG = "model.config."
ADAPTER = "adapter."
SEED = "the seed"
# The names of inputs, or their first parts.  An option has its own name.
SOURCE = "the source file "
FILE = "the file "
VARIABLE = "the variable "
# What a trainer is told to load, which it does only if the run has no state.
START_WEIGHTS = "the pretrained checkpoint"
START_STEP = "the step of the trainer's checkpoint to load"
LOAD_FOLDER = "the folder of the trainer's checkpoint to load"
LOAD_OPTION = "the load option "  # begins a name

_CHARACTERS_MAX = 60  # of a value in a message
_COMPARED_MAX = 256  # with each other, for a message
_SMALL_COUNT = 8
_WHOLE_NUMBERS = re.compile(r"[\d\[\], ]+")


@dataclass(frozen=True, slots=True)
class Difference:
    """A setting or input that is not as it was.  A text is None if that side lacks the name."""

    name: str
    before: str | None
    after: str | None

    def __str__(self) -> str:
        before, after = (_shortened(one or "not set") for one in (self.before, self.after))
        name = self.name or "a positional argument"
        if before.startswith(DIGEST) or after.startswith(DIGEST):
            state = "has changed" if self.in_both else "is new" if self.after else "is gone"
            return f"{name} {state}"
        return f"{name} is {after}, and was {before}"

    @property
    def in_both(self) -> bool:
        """Whether both descriptions have the name."""
        return self.before is not None and self.after is not None

    @property
    def is_code(self) -> bool:
        """Whether it is an edit of a source file."""
        return self.name.startswith(SOURCE)

    @property
    def changes_meaning(self) -> bool:
        """Whether the saved weights would compute something else, as under another LoRA scale."""
        layer, _, attribute = self.name.partition(".")
        is_scale = Rules.LORA_LAYER.fullmatch(layer) and Rules.LORA_SCALE.fullmatch(attribute)
        return self.name.startswith((MODEL_CONFIG, ADAPTER)) or bool(is_scale)

    def follows_limit(self, growth: float) -> bool:
        """Whether it follows from a limit that has grown by this factor, as a schedule's length."""
        if self.changes_meaning or not Rules.FOLLOWS_LIMIT.search(self.name):
            return False
        texts = self.before or "0", self.after or "0"
        if all(one.startswith(DIGEST) or _WHOLE_NUMBERS.fullmatch(one) for one in texts):
            return True
        if self.numbers is None:
            return False
        # A schedule's other numbers may be shares of its length.
        before, after = self.numbers
        return any(math.isclose(after, before * growth**power, rel_tol=1e-6) for power in (1, -1))

    @property
    def numbers(self) -> tuple[float, float] | None:
        """Both values, if they are numbers, or lists of equal ones."""
        items = (set((one or "").strip("[]").split(", ")) for one in (self.before, self.after))
        try:
            (before,), (after,) = items
            return float(before), float(after)
        except ValueError:
            return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Circumstances:
    """What may make the same experiment's settings differ."""

    growth: float = 1.0  # the number of ranks, over the saved one
    restart: bool = False  # of one launch
    directories: tuple[str, str] = ("", "")  # the working directories, before and now


def differences(
    before: Mapping[str, str], after: Mapping[str, str], circumstances: Circumstances
) -> list[Difference]:
    """All that the ``circumstances`` don't explain, in the order of the descriptions."""
    found = []
    for name in {**after, **before}:
        old, new = before.get(name, "None"), after.get(name, "None")
        if old != new and UNKNOWN not in (old, new) and not old.startswith(_ARRAY):
            found.append(Difference(name, before.get(name), after.get(name)))
    return [one for one in found if not _is_explained(one, circumstances)]


def distinct(found: Sequence[Difference]) -> list[Difference]:
    """The differences for a message, without those that only repeat another or are parts of it."""
    shown: list[Difference] = []
    # A name without a dot is the user's own, such as ``learning_rate`` for ``optimizer.lr``.
    typed = [one for one in found[:_COMPARED_MAX] if "." not in one.name]
    for one in found[:_COMPARED_MAX]:
        numbers = (other.numbers for other in (*shown, *typed))
        is_copy = "." in one.name and one.numbers and one.numbers in numbers
        if not (is_copy or one.name.startswith(tuple(f"{s.name}." for s in shown))):
            shown.append(one)
    return [*shown, *found[_COMPARED_MAX:]]


def _shortened(text: str) -> str:
    return text if len(text) <= _CHARACTERS_MAX else f"…{text[-_CHARACTERS_MAX:]}"


def _is_explained(one: Difference, circumstances: Circumstances) -> bool:
    before, after = one.before or "", one.after or ""
    if before.startswith("/") and after.startswith("/"):
        return circumstances.restart or _is_same_path(before, after, circumstances.directories)
    growth = circumstances.growth
    if one.changes_meaning:
        return growth != 1 and bool(Rules.FOLLOWS_RANKS.search(one.name))
    if circumstances.restart and growth != 1:
        return True  # in an elastic resize, any number may follow the ranks
    if circumstances.restart and (one.numbers is None or Rules.SEED_SETTING.search(one.name)):
        return True  # other values usually describe the process, and a seed may be the time
    is_of_schedule = one.name.startswith(("scheduler.", "warmup_"))
    return follows_ranks(one, growth) or (is_of_schedule and growth != 1)


def follows_ranks(one: Difference, growth: float) -> bool:
    """Whether it is about the ranks, or was scaled with their number, as a learning rate may be.

    ``growth`` is the number of ranks over the saved one.
    """
    if growth == 1:
        return False
    if Rules.FOLLOWS_RANKS.search(one.name):
        return True
    if one.numbers is None or Rules.SEED_SETTING.search(one.name):
        return False
    before, after = one.numbers
    is_whole = before.is_integer() and after.is_integer()
    # A fold or a number of layers doubles by chance.
    if is_whole and before <= _SMALL_COUNT and not Rules.FOLLOWS_LIMIT.search(one.name):
        return False
    scaled = (before * growth**power for power in (1, -1, 0.5))
    rounding = max(growth, 1) if is_whole and before > _SMALL_COUNT else 0
    return any(math.isclose(after, value, rel_tol=1e-6, abs_tol=rounding) for value in scaled)


def _is_same_path(before: str, after: str, directories: tuple[str, str]) -> bool:
    """Whether it is in the same place of another working directory, or was moved."""
    paths = before, after
    real_before, real_after = (comparable_path(os.path.realpath(reveal(one))) for one in paths)
    old, new = map(comparable_path, paths)
    if old == new:  # more or less of it exists by now
        return True
    if all(directories):
        old, new = map(os.path.relpath, (old, new), map(comparable_path, directories), strict=False)
        if old == new or not (old.startswith("..") or new.startswith("..")):
            return old == new or real_before == real_after
    same_name = comparable_path(os.path.basename(before)) == comparable_path(
        os.path.basename(after)
    )
    return same_name and (not os.path.exists(reveal(before)) or real_before == real_after)
