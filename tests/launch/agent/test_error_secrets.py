"""What others may read of a rank's error."""

import pytest

from ftrain.comms.files.withheld import reveal
from ftrain.launch.agent.error_secrets import ErrorSecrets
from ftrain.launch.worker.rank_main import RankError

ARGUMENTS = ["--api-key", "MADEUP (a)", "auth.token=MADEUP-b+", "--metric-key", "loss", "--lr=0.1"]
VARIABLES = {"WANDB_API_KEY": "MADEUP-c", "MY_SECRET": "MADEUP-cMADEUP", "MAX_KEY": "100000000"}


def stored(tmp_path, text):
    variables = VARIABLES | {"PWD": str(tmp_path)}
    error = ErrorSecrets(str(tmp_path), ARGUMENTS, variables).withhold_from(RankError(text, text))
    assert error.line == error.traceback
    return error.line


@pytest.mark.parametrize(
    "text",
    [
        "CalledProcessError: Command '['fetch', 'MADEUP (a)', 'MADEUP-b+']' returned 1",
        "ValueError: MADEUP-c and MADEUP-cMADEUP are invalid",
        "HTTPError: 403 for https://me:p@MADEUP@files.example/a?X-Amz-Signature=MADEUP&b=MADEUP",
        "InvalidHeader: {'Authorization': 'Bearer MADEUP.MADEUP'}",
        "OSError: the token hf_MADEUP01234567890123456789 has expired",
    ],
)
def test_a_secret_is_withheld_and_the_owner_gets_the_whole_text(tmp_path, text):
    line = stored(tmp_path, text)
    assert "MADEUP" not in line
    assert line.startswith(text.partition(" ")[0])
    assert reveal(line) == text


def test_the_words_of_ordinary_errors_stay(tmp_path):
    text = (
        f'  File "{tmp_path}/train.py", line 3, in hf_hub_download_with_retries\n'
        "KeyError: 'loss' of 100000000 in snapshots/0123456789abcdef0123456789abcdef01234567\n"
        "404 for https://files.example/org/model@main/config.json. Did you mean: 'a'?\n"
    )
    assert stored(tmp_path, text) == text
