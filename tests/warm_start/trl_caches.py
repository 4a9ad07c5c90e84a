"""For warm images: the data sets' cache in the working directory, as with XDG_CACHE_HOME=cache.

HF_DATASETS_CACHE would need its own images of all frameworks.
"""

from pathlib import Path

import datasets

datasets.config.HF_DATASETS_CACHE = Path("cache/huggingface/datasets")
