"""Where the tests find the repository's files and the scripts that they launch."""

from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]
ROOT = TESTS.parent
SCRIPTS = TESTS / "scripts"
GPU_SCRIPTS = TESTS / "gpu/scripts"
