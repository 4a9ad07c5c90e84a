"""For warm images: the built-in config files, and what Hydra's parsers set up on first use."""

from ftrain.configs.parser.resolve import resolve

resolve(["faults.schedule=[{kind:sigkill,at_step:5}]", "snapshot.parity=1", "detection.hang_s=0.5"])
