"""What ``self.log`` and torchmetrics have accumulated in a Lightning epoch.

Schedulers, early stopping and the choice of the best checkpoint depend on these values.
"""

from __future__ import annotations

import sys
from typing import Any

_LOG_ARGUMENTS = (
    *("fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph"),
    *("add_dataloader_idx", "metric_attribute"),
)
_NEWEST_VALUES = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics")


class LoggedMetrics:
    """Saves and loads one trainer's accumulated metrics."""

    def __init__(self, trainer: Any, package: str) -> None:
        self._trainer = trainer
        self._result = sys.modules[f"{package}.trainer.connectors.logger_connector.result"]
        self._modules: dict[str, Any] | None = None

    def save(self) -> dict[str, Any]:
        """The values at a step boundary."""
        connector = self._trainer._logger_connector
        names = {id(one): name for name, one in self._metric_modules().items()}
        return {
            "newest": {name: dict(getattr(connector, name)) for name in _NEWEST_VALUES},
            "loop": [connector._first_loop_iter, connector._current_fx],
            "sums": {
                key: _sum_of(one) | {"module": names.get(id(one.value))}
                for key, one in self._trainer.fit_loop.epoch_loop._results.items()
                if one.meta.on_epoch and not one.has_reset
                if one.is_tensor or id(one.value) in names
            },
            "modules": {name: _state_of(one) for name, one in self._metric_modules().items()},
        }

    def load(self, saved: dict[str, Any]) -> None:
        """Load what :meth:`save` returned."""
        trainer = self._trainer
        connector, results = trainer._logger_connector, trainer.fit_loop.epoch_loop._results
        vars(connector).update(saved["newest"])
        connector._first_loop_iter, connector._current_fx = saved["loop"]
        for key, one in saved["sums"].items():
            gone = one.get("module") not in (None, *self._metric_modules())
            if key not in results and not (one["own_group"] or gone):
                results[key] = self._new_sum(one)
            if key in results:
                vars(results[key]).update(one["state"], has_reset=False, _computed=None)
        for name, module in self._metric_modules().items():
            for key, value in saved["modules"].get(name, {}).items():
                setattr(module, key, value)

    def _new_sum(self, saved: dict[str, Any]) -> Any:
        """The entry that the ``self.log`` call would create, which need not come again."""
        meta = self._result._Metadata(**saved["arguments"])
        meta.sync = self._result._Sync(fn=self._trainer.strategy.reduce, **saved["sync"])
        module = saved.get("module")
        result = self._result._ResultMetric(meta, is_tensor=module is None)
        if module is not None:  # Lightning computes and resets it through this entry
            result.value = self._metric_modules()[module]
        return result

    def _metric_modules(self) -> dict[str, Any]:
        if self._modules is None:
            modules = self._trainer.lightning_module.named_modules()
            self._modules = {k: one for k, one in modules if isinstance(one, self._result.Metric)}
        return self._modules


def _sum_of(result: Any) -> dict[str, Any]:
    meta = result.meta
    arguments = {name: getattr(meta, name) for name in _LOG_ARGUMENTS}
    return {
        "arguments": arguments | {"reduce_fx": meta.reduce_fx.__name__},
        "sync": {"_should": meta.sync.should, "rank_zero_only": meta.sync.rank_zero_only},
        "own_group": meta.sync.group is not None,
        "state": _state_of(result) | {"_forward_cache": result._forward_cache},
    }


def _state_of(metric: Any) -> dict[str, Any]:
    return {name: getattr(metric, name) for name in (*metric._defaults, "_update_count")}
