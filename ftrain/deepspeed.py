"""Lazy, verified checkpoints for a DeepSpeed script: call :func:`use` before it initializes."""

from ftrain.runtime.deepspeed import complete_tags, export, use, verify

__all__ = ["complete_tags", "export", "use", "verify"]
