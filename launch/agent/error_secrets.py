"""Withholds secrets from a rank's error, which goes into events, reports and notifications.

Errors often quote a URL, a command or a header.  The whole text can't be withheld, because the
job's rules and the person on call read it.  The owner's terminal and the rank's log have all of it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from ftrain.comms.files.withheld import is_plain_value, save_texts, withhold
from ftrain.launch.common.validation.arguments import without_secrets
from ftrain.launch.worker.rank_main import RankError
from ftrain.runtime.script.arguments import ARGUMENT_NAME
from ftrain.runtime.script.guesses import Rules

_CHARACTERS_MIN = 8  # a shorter value may be a word of any message


class ErrorSecrets:
    """The secrets among a script's arguments and variables, and those that their form shows."""

    def __init__(
        self, run_dir: str, arguments: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        self._run_dir = run_dir
        pairs = zip(arguments, without_secrets(arguments), strict=True)
        values = {_value_of(word) for word, shown in pairs if word != shown}
        values |= {value for name, value in variables.items() if Rules.SECRET_NAME.search(name)}
        self._values = [
            value
            for value in sorted(values, key=len, reverse=True)  # one may contain another
            if len(value) >= _CHARACTERS_MIN and not is_plain_value(value)
        ]

    def withhold_from(self, error: RankError) -> RankError:
        """``error`` with a marker for each secret.  Blocks."""
        cleaned = replace(
            error, line=self._withheld(error.line), traceback=self._withheld(error.traceback)
        )
        if cleaned != error:
            save_texts(self._run_dir)
        return cleaned

    def _withheld(self, text: str) -> str:
        # PWD and SSH_AUTH_SOCK are named like secrets.
        quoted = [value for value in self._values if value in text and not os.path.lexists(value)]
        pattern = "|".join([*map(re.escape, quoted), Rules.SECRET_IN_ERROR.pattern])
        return re.sub(pattern, lambda found: withhold(found[0]), text)


def _value_of(word: str) -> str:
    name = ARGUMENT_NAME.match(word)
    return word[name.end() + 1 :] if name and name[0] != word else word
