"""What a resumed launch says about its script's arguments."""

import shlex

import pytest

from ftrain.launch.common.validation.arguments import difference_text, without_secrets


@pytest.mark.parametrize(
    ("before", "after", "text"),
    [
        ("--seed 1 -v", "--seed 2 -v --steps 30", "--seed 1 -> --seed 2, --steps 30 (new)"),
        ("--a 1 --b=-2", "--b -2 --a=1", ""),
        (
            "a.yaml lr=0.1 +x=1",
            "b.yaml lr=0.2",
            "a.yaml -> b.yaml, lr=0.1 -> lr=0.2, +x=1 (removed)",
        ),
        ("--hub_token one", "--hub_token two", "--hub_token ... (changed)"),
        ("", "--name '\x1b[2J\nx'", "--name '\\x1b[2J\\nx' (new)"),
    ],
)
def test_the_difference_between_two_launches(before, after, text):
    assert difference_text(shlex.split(before), shlex.split(after)) == text


@pytest.mark.parametrize(
    "line",
    [
        "--hub_token hush",
        "--api-key=hush",
        "--password -hush",
        "--db-pass hush=hush",
        "+wandb.apiKey=hush",
        "AWS_SECRET_ACCESS_KEY=hush/hush",
        "--data s3://me:hush/hush@bucket/data",
        "--data=https://example.invalid?signature=hush",
        "--alerts https://example.invalid/services/hush",
        """--settings '{"api_key": "hush"}'""",
        "--header 'Authorization: Bearer hush'",
        "hf_hushhushhush",
        "--login " + "hush" * 10,
    ],
)
def test_a_secret_is_not_shown(line):
    assert "hush" not in difference_text([], shlex.split(line))


def test_ordinary_arguments_are_shown():
    words = ["--max_tokens", "8", "--tokenizer=gpt2", "--passes", "2", "data=s3://bucket/a", "-1"]
    assert without_secrets(words) == words
