"""Finds a stage's parameters among the saved ones, and words the refusal if it can't.

A rank with several stages gives its Session a list of models, which are called ``model0``,
``model1`` and so on.  Those numbers change with the stages, so they are no part of a parameter's
identity.  ``model`` is their *family*, and so is ``optimizer`` for a list of optimizers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from ftrain.comms.errors import RestoreLimitError
from ftrain.runtime.state.repartition.stages import Stage

KEEP_NAMES = (
    "pipeline stages must keep the names that their parameters have in the whole model, as an "
    "nn.ModuleDict of layers does"
)


def family(name: str) -> str:
    """A registered object's name without its number in a list or dict."""
    return name.rstrip("0123456789").removesuffix(".")


class SavedNames:
    """The names of saved parameters or buffers, such as ``model1/layers.4.weight``.

    ``tied`` has the saved name of each further name of a tied parameter.
    """

    def __init__(self, names: Iterable[str], tied: Mapping[str, str] | None = None) -> None:
        self.names = set(names)
        self._tied = {alias: name for alias, name in (tied or {}).items() if name in self.names}
        self._by_identity: dict[str, list[str]] = defaultdict(list)
        for name in sorted(self.names | self._tied.keys()):
            self._by_identity[_identity(name)].append(name)

    def find(self, name: str) -> str:
        """The saved name for a live tensor's ``name``, or "" if the saved run has no such tensor.

        Raises RestoreLimitError if several of the saved run's models have one.
        """
        candidates = self._by_identity.get(_identity(name), [])
        if not candidates:
            return ""
        if len(candidates) > 1 and name not in candidates:
            raise RestoreLimitError(
                f"the saved run has both {candidates[0]} and {candidates[1]}, so names can't tell "
                f"which of them {name} is: {KEEP_NAMES}"
            )
        found = name if name in candidates else candidates[0]
        return found if found in self.names else self._tied[found]

    def untaken(self, live_names: Iterable[str]) -> list[str]:
        """The saved names that none of the ``live_names`` stands for."""
        return sorted(self.names.difference(map(self.find, live_names)))


def require_distinct(saved_names: Mapping[str, str]) -> None:
    """Raise RestoreLimitError if two models of a rank would take the same saved tensor.

    ``saved_names`` has the saved name for each live one.
    """
    first: dict[str, str] = {}
    for name in saved_names:
        other = first.setdefault(_identity(name), name)
        if other != name and saved_names[other] == saved_names[name]:
            raise RestoreLimitError(
                f"this script has both {other} and {name}, so names can't tell which of them is "
                f"the saved {saved_names[name]}: {KEEP_NAMES}"
            )


def refuse_shared_names(problem: str, names_of: Mapping[Stage, Collection[str]], of: str) -> None:
    """Raise RestoreLimitError for ``problem`` if several stages have a tensor of the same name.

    That is then its likely cause.  ``of`` says whose stages they are, as in "the saved run".
    """
    first: dict[str, Stage] = {}
    for stage, names in names_of.items():
        for name in sorted(names):
            other = first.setdefault(_identity(name), stage)
            if other != stage:
                raise RestoreLimitError(
                    f"{problem}. Ranks {other.key} and {stage.key} of {of} each have a {name}, so "
                    f"names can't tell which part of the model each holds: {KEEP_NAMES}"
                )


def _identity(name: str) -> str:
    model, _, inner = name.partition("/")
    return f"{family(model)}/{inner}"
