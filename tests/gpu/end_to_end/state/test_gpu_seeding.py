"""An unseeded script draws the same numbers on its GPU in every attempt."""

import pytest
from launching import launched, rows

SCRIPT = """
import json, os, torch
initialized = torch.cuda.is_initialized()
with open("drawn.jsonl", "a") as file:
    drawn = torch.rand(4, device="cuda").tolist()
    file.write(json.dumps({"initialized": initialized, "drawn": drawn}) + "\\n")
raise SystemExit(os.environ["TORCHELASTIC_RESTART_COUNT"] == "0")
"""


@pytest.mark.end_to_end
def test_the_gpu_is_seeded_without_initializing_cuda(tmp_path):
    with launched(tmp_path, SCRIPT) as launch:
        assert launch.wait(280) == 0
    first, second = rows(tmp_path / "drawn.jsonl")
    assert first == second
    assert not first["initialized"]
