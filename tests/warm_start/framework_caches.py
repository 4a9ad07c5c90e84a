"""For warm images: lookups that the frameworks would repeat in every rank."""

import functools

from accelerate.utils import imports
from transformers.conversion_mapping import get_checkpoint_conversion_mapping

get_checkpoint_conversion_mapping("gpt2")  # compiles a thousand patterns before the first save
imports._is_package_available = functools.cache(imports._is_package_available)  # parses metadata
imports.is_datasets_available()
imports.is_torchdata_stateful_dataloader_available()
