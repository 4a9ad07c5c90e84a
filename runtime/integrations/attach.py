""":func:`attach`: fault tolerance for a framework's trainer."""

from __future__ import annotations

import sys
import weakref
from typing import Any, TypeVar

from ftrain.comms.errors import SessionError
from ftrain.runtime.failures import recorded
from ftrain.runtime.integrations.driver import StepDriver
from ftrain.runtime.integrations.huggingface import HuggingFaceAdapter
from ftrain.runtime.integrations.lightning import LightningAdapter
from ftrain.runtime.integrations.versions import require_version

_Trainer = TypeVar("_Trainer")
_ADAPTERS = {  # by the module that defines Trainer
    "transformers.trainer": HuggingFaceAdapter,
    "lightning.pytorch.trainer.trainer": LightningAdapter,
    "pytorch_lightning.trainer.trainer": LightningAdapter,
}
_attached: weakref.WeakSet[Any] = weakref.WeakSet()


@recorded
def attach(
    trainer: _Trainer, *, override_hyperparameters: bool = False, config: Any = None, **objects: Any
) -> _Trainer:
    """Make a Hugging Face or Lightning trainer fault-tolerant, and return it.

    ::

        ftrain.attach(trainer)
        trainer.train()  # or trainer.fit(model)

    Training then takes snapshots after optimizer steps, and continues from the run's newest
    one if there is any.  On a stop request it saves and raises SystemExit.

    Args:
        override_hyperparameters, config: as for :class:`ftrain.Session`.
        objects: further objects with state, by name, such as an EMA model.

    Raises:
        SessionError: this kind of trainer, its version or its strategy is not supported.
    """
    for name, adapter in _ADAPTERS.items():
        module = sys.modules.get(name)
        if module is not None and isinstance(trainer, module.Trainer):
            require_version(name.partition(".")[0])
            if trainer in _attached:
                raise SessionError("ftrain.attach() was called twice for this trainer")
            driver = StepDriver(config, override_hyperparameters, objects)
            adapter(trainer, driver, name.removesuffix(".trainer").removesuffix(".trainer"))
            _attached.add(trainer)
            return trainer
    kind = trainer if isinstance(trainer, type) else type(trainer)
    raise SessionError(
        f"ftrain.attach() got {'the class' if kind is trainer else 'a'} {kind.__name__}: pass an "
        "instance of Hugging Face's or Lightning's Trainer, or use ftrain.Session in your own loop"
    )
