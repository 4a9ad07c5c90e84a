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
DIGEST = "#"  # begins the text of a long value, of code, or of many modules' unequal values
ARRAY = "#array "
# The first parts of its names.
MODEL_CONFIG = "model.config."
ADAPTER = "adapter."
CALLBACK = "callback "
CLASS = "the class "
CODE = "the code of "
LOOP = "the loop in "
SEED = "the seed"
EVALUATION_DATA = "the evaluation data"
# What a trainer is told to load, which it does only if the run has no state.
START_WEIGHTS = "the pretrained checkpoint"
START_STEP = "the step of the trainer's checkpoint to load"
LOAD_FOLDER = "the folder of the trainer's checkpoint to load"
LOAD_OPTION = "the load option "  # begins a name

_CHARACTERS_MAX = 60  # of a value in a message
_COMPARED_MAX = 256  # with each other, for a message
_WHOLE_NUMBERS = re.compile(r"[\d\[\], ]+")


@dataclass(frozen=True, slots=True)
class Difference:
    """A setting that is not as it was.  A text is None if that description lacks the name."""

    name: str
    before: str | None
    after: str | None

    def __str__(self) -> str:
        if not (self.before and self.after) and self.name.endswith(f" {self.before or self.after}"):
            return f"{self.name} is {'new' if self.after else 'gone'}"  # a class or a callback
        before, after = (_shortened(one or "not set") for one in (self.before, self.after))
        if before.startswith(DIGEST) or after.startswith(DIGEST):
            return f"{self.name} has changed"
        return f"{self.name} is {after}, and was {before}"

    @property
    def in_both(self) -> bool:
        """Whether both descriptions have the name."""
        return self.before is not None and self.after is not None

    @property
    def is_code(self) -> bool:
        """Whether it is an edit of the script's code, or a callback or layer more or less."""
        is_part = not self.in_both and self.name.startswith((CALLBACK, CLASS))
        return is_part or self.name.rpartition(": ")[2].startswith((CODE, LOOP))

    @property
    def is_class(self) -> bool:
        """Whether both values are classes or functions, whose texts are their bare names."""
        texts = {self.before or "", self.after or ""}
        return all(map(str.isidentifier, texts)) and texts.isdisjoint(("None", "True", "False"))

    @property
    def changes_meaning(self) -> bool:
        """Whether the saved weights would compute something else, as under another LoRA scale."""
        if not self.name.startswith((MODEL_CONFIG, ADAPTER)):
            return self.in_both and bool(Rules.OWN_LORA_SCALE.fullmatch(self.name))
        field = self.name.removeprefix(MODEL_CONFIG).removeprefix(ADAPTER)
        # A whole field that one of them lacks is from another version of the library.
        return (self.in_both or "." in field) and not Rules.TRAINING_FIELD.search(field)

    @property
    def is_limit(self) -> bool:
        """Whether it is named like a number of steps or epochs."""
        return bool(self.numbers and Rules.LIMIT_SETTING.search(self.name))

    def equals_limit(self, before: float | None, after: float | None) -> bool:
        """Whether it is the limit under any name.  A batch size may be equal by chance."""
        return self.numbers == (before, after) and not Rules.FOLLOWS_RANKS.search(self.name)

    def follows_limit(self, growth: float) -> bool:
        """Whether it follows from a limit that has grown by this factor, as a schedule's length."""
        if self.changes_meaning:
            return False
        if Rules.FOLLOWS_LIMIT.search(self.name):
            texts = self.before or "0", self.after or "0"
            if all(one.startswith(DIGEST) or _WHOLE_NUMBERS.fullmatch(one) for one in texts):
                return True
        # A schedule's other numbers, and the rate at which it starts, may be shares of its length.
        if self.numbers is None or not (
            Rules.FOLLOWS_LIMIT.search(self.name) or self.name == "optimizer.lr"
        ):
            return False
        before, after = self.numbers
        powers = (-1,) if self.name == "optimizer.lr" else (1, -1)
        return any(math.isclose(after, before * growth**power, rel_tol=1e-6) for power in powers)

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
    seeded: bool = True  # random arrays repeat
    directories: tuple[str, str] = ("", "")  # the working directories, before and now


def differences(
    before: Mapping[str, str], after: Mapping[str, str], circumstances: Circumstances
) -> list[Difference]:
    """All that the ``circumstances`` don't explain, in the order of the descriptions."""
    found = []
    # Where a name ends with a dot, nothing is known of that object or its parts.
    unknown = tuple(name for name in (*before, *after) if name.endswith("."))
    for name in {**after, **before}:
        texts = before.get(name, "None"), after.get(name, "None")
        if texts[0] != texts[1] and UNKNOWN not in texts and not f"{name}.".startswith(unknown):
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
    if one.changes_meaning:
        return circumstances.growth != 1 and _follows_size(one, circumstances.growth)
    if circumstances.restart and circumstances.growth != 1:
        return True  # in an elastic resize, any number may follow the ranks
    if circumstances.restart and (one.numbers is None or Rules.SEED_SETTING.search(one.name)):
        return True  # other values usually describe the process, and a seed may be the time
    if before.startswith(ARRAY) and after.startswith(ARRAY):
        return not circumstances.seeded or circumstances.growth != 1
    if circumstances.growth == 1:
        return False
    # With another number of ranks, rank 0 may hold other layers, or have them wrapped.
    is_of_layers = one.name[:1].isupper() and (one.numbers is None or not (before and after))
    return is_of_layers or _follows_size(one, circumstances.growth)


def _follows_size(one: Difference, growth: float) -> bool:
    """Whether it is about the ranks, or was scaled with their number, as a learning rate may be."""
    if Rules.FOLLOWS_RANKS.search(one.name):
        return True
    if one.numbers is None or one.changes_meaning:
        return False
    before, after = one.numbers
    rounding = max(growth, 1) if before.is_integer() and after.is_integer() and before > 8 else 0
    scaled = (before * growth**power for power in (1, -1, 0.5))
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
