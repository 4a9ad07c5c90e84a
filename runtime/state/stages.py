"""What a restore needs to know of a model that is split into stages."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

from ftrain.runtime.state.training_state import TrainingState

STAGE = "pipeline.stage"  # the stage's name among the Session's objects


class ModelStage(Protocol):
    """This rank's stage.  ``share`` is the key of the ranks that hold its tensors."""

    index: int

    @property
    def layout(self) -> list[int]: ...
    @property
    def share(self) -> str: ...
    def rank_of(self, stage: int) -> int: ...
    def repartition(
        self, state: TrainingState, saved: Sequence[dict[str, Any]], tensors: Collection[str]
    ) -> dict[str, Any]: ...


def stage_of(state: TrainingState) -> ModelStage | None:
    """This rank's stage, if the model has stages."""
    return state.objects.get(STAGE)


def saved_layout(small: Mapping[str, Any]) -> list[int]:
    """The ``layout`` of a saved rank's stage; empty for a run without stages."""
    return list(small["state"]["objects"].get(STAGE, {}).get("layout", ()))
