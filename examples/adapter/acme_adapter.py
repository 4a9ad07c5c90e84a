"""The adapter for acme_trainer.Trainer."""

from __future__ import annotations

from ftrain.adapters import Patches, TrainerAdapter


def connect(trainer, attachment):
    def run(fit):
        session = attachment.session(
            model=trainer.model,
            optimizer=trainer.optimizer,
            data=trainer.loader,
            total_steps=trainer.max_steps,
            trainer=trainer,  # its state_dict() holds the running mean
        )
        with Patches() as patches:
            patches.wrap(trainer, "batches", lambda _: (batch for _, batch in session.steps()))
            return fit()

    return run


ADAPTER = TrainerAdapter(
    trainer="acme_trainer:Trainer", method="fit", connect=connect, versions=["acme>=1.0,<2"]
)
