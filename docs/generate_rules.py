"""Write the table in reference/experiments.md from the rules: ``python docs/generate_rules.py``."""

from __future__ import annotations

from pathlib import Path

from ftrain.runtime.extensions.experiment.rules import RULES

PAGE = Path(__file__).parent / "reference/experiments.md"
BEGIN = "<!-- Generated from runtime/extensions/experiment/rules.py by docs/generate_rules.py. -->"
END = "<!-- End of the generated table. -->"


def render() -> str:
    """The text of the page, with a current table between its markers."""
    head = "| The launch | Unfinished run | Finished run |"
    rows = (f"| {' | '.join(rule.cells)} |" for rule in RULES)
    lines = [BEGIN, "", head, "|---|---|---|", *rows, "", END]
    before, rest = PAGE.read_text().split(BEGIN)
    _, after = rest.split(END)
    return before + "\n".join(lines) + after


if __name__ == "__main__":
    PAGE.write_text(render())
