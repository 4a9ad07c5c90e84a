"""Streaming libraries whose objects can't be resumed through a plain ``state_dict``.

No module here imports its library: an object is recognized by the module that defines its methods.

- ``base.py``: ``LibraryState``, the interface through which the data position saves such an object.
- ``huggingface.py``: the ``IterableDataset`` of Hugging Face ``datasets``.
- ``huggingface_split.py``: continues a stream from ``split_dataset_by_node`` after a resize.
- ``litdata.py``: LitData's loader and datasets.
- ``mosaic.py``: MosaicML Streaming's loader and dataset.
- ``webdataset.py``: the stages of a WebDataset pipeline that decide its order.
"""

from __future__ import annotations

from typing import Any

from ftrain.runtime.state.data.libraries import huggingface, litdata, mosaic, webdataset
from ftrain.runtime.state.data.libraries.base import LibraryState


def library_state(part: Any) -> LibraryState | None:
    """A new :class:`LibraryState` for ``part``, if it is an object of one of these libraries."""
    return (
        huggingface.recognize(part)
        or litdata.recognize(part)
        or mosaic.recognize(part)
        or webdataset.recognize(part)
    )
