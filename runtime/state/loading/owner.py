"""What a restore asks before it gives saved state to the registered objects."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import StateError
from ftrain.runtime.base.notices import show_once
from ftrain.runtime.state.loading.barrier import RestoreBarrier
from ftrain.runtime.state.loading.progress import RestoreProgress

ReadSaved = Callable[[StateTensor], bool]  # fills it from the saved state; False if it can't

NOT_ADMITTED = "not admitted"  # the only key of the small state of a restore that was declined


class Owner:
    """Accepts any saved state.  A Session installs a subclass that accepts only its own."""

    reads_plan = True  # False: this process has replaced the snapshot that its restore plan names
    is_trainer = False
    skips_loop = False  # the script closes its Session without having entered a loop
    epochs: float | None = None  # the number that the script has passed to Session.epochs()

    @property
    def is_preliminary(self) -> bool:
        """Whether the script's loop may yet show that the restored state is not its own."""
        return False

    @property
    def checks_new_values(self) -> bool:
        """Whether it refuses the launch unless the loop sets the optimizer's edited values."""
        return False

    def continues(self) -> bool:
        """On all ranks: whether ``--continue`` has just restored an earlier launch's state."""
        return False

    def edited_numbers(self) -> list[tuple[float, float]]:
        """The saved and the new value of each number that the user has edited, on rank 0."""
        return []

    def admits(self, small: Mapping[str, Any], barrier: RestoreBarrier, read: ReadSaved) -> bool:
        """Whether to restore this state; the same on all ranks.  Raises StateError to refuse it."""
        return True

    def restore_own(self, progress: RestoreProgress) -> dict[str, Any] | None:
        """The run's newest state was not restored: restore another one, or return None."""
        return None

    def restore_failed(self, error: StateError) -> StateError:
        """The saved state does not fit the script: return ``error``, or another one to raise."""
        return error

    def say(self, text: str) -> None:
        """Show a message about the restored state, once it is known to be used."""
        show_once(text)

    def opened(self) -> None:
        """The state is loaded, if there is any."""

    def joined(self, *, moved: bool) -> None:
        """The rank is in its fleet, if it has one, whose state may have ``moved`` its step."""

    def state(self, step: int) -> bytes:
        """Return what the snapshot of boundary ``step`` records of its owner."""
        return b""
