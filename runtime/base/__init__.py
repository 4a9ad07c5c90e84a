"""What all of the runtime shares: configuration, patches, and facts about the process."""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
