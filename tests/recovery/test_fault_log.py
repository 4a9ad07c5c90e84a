"""Replay files that were edited or saved by other programs."""

import pytest

from ftrain.comms.errors import ConfigError
from ftrain.configs.schema import FaultConfig
from ftrain.recovery.injection.injector import replay_schedule

LINE = (
    '{"kind": "fault_begin", "id": "é1", "step": 5, "phase": "optimizer",'
    ' "config": {"kind": "sigkill", "rank": 1}}\n'
)
SECOND = LINE.replace("é1", "é2").replace("5", "9")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_encodings_line_ends_comments_and_torn_lines(tmp_path, encoding, newline):
    text = f"{LINE}\n# a note\n{LINE[:30]}\n{SECOND}"
    (tmp_path / "faults.jsonl").write_text(text, encoding, newline=newline)
    assert replay_schedule(tmp_path) == tuple(
        FaultConfig(kind="sigkill", rank=1, at_step=step, phase="optimizer") for step in (5, 9)
    )


def test_a_line_that_is_torn_within_a_character_is_skipped(tmp_path):
    torn = LINE.encode().partition(b"\xa9")[0]
    (tmp_path / "faults.jsonl").write_bytes(torn + b"\n" + SECOND.encode() + bytes(9))
    assert [fault.at_step for fault in replay_schedule(tmp_path)] == [9]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_another_encoding_is_refused(tmp_path, encoding):
    (tmp_path / "faults.jsonl").write_text(LINE + SECOND, encoding)
    with pytest.raises(ConfigError, match=r"faults\.jsonl:1: .*UTF-8"):
        replay_schedule(tmp_path)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("rank", "rnak", "did you mean 'rank'"),
        ("sigkill", "sigkil", "did you mean 'sigkill'"),
        ("fault_begin", "fault_begn", "did you mean 'fault_begin'"),
        ('"step"', '"stp"', "without the key 'step'"),
        ("9", '"9"', "'step': Expected `int`"),
        ("9", '9, "step": 3', "duplicate key 'step'"),
        ("9,", "9", "invalid JSON"),
        pytest.param("9", "[" * 100_000, "nested too deeply", id="nesting"),
    ],
)
def test_a_mistake_names_the_line(tmp_path, old, new, message):
    (tmp_path / "faults.jsonl").write_text(LINE + SECOND.replace(old, new))
    with pytest.raises(ConfigError, match=rf"faults\.jsonl:2: .*{message}"):
        replay_schedule(tmp_path)
