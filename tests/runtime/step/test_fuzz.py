"""The reader of versions against directories that were broken on purpose.

Whatever a file says: typed errors only, never a tensor that was not saved unless digests were
forged, never a byte outside of the tensors, bounded memory and time, no file outside of the
directory.
``pytest -m soak tests/runtime/step/test_fuzz.py -s`` goes on for ten minutes.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("fuzz_reader.py")
CI_S, SOAK_S = 3, 600


def fuzz(folder: Path, seed: int, seconds: float) -> None:
    done = subprocess.run(
        [sys.executable, str(PROGRAM), str(folder), str(seed), str(seconds)],
        capture_output=True,
        text=True,
        timeout=seconds + 100,
    )
    assert done.returncode == 0, f"from seed {seed}: {done.stderr[-4000:]}"
    print(f"\nfrom seed {seed}: {done.stdout}")
    assert int(done.stdout.split()[0]) >= 10 * seconds


@pytest.mark.slow
def test_for_a_while(tmp_path: Path) -> None:
    fuzz(tmp_path, 1_000_000, CI_S)


@pytest.mark.soak
@pytest.mark.timeout(SOAK_S + 120)
def test_for_ten_minutes(tmp_path: Path, fresh_seed: int) -> None:
    fuzz(tmp_path, fresh_seed, SOAK_S)
