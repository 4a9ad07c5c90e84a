"""Write the table in reference/experiments.md from the rules: ``python docs/generate_rules.py``."""

from __future__ import annotations

from pathlib import Path

from ftrain.runtime.extensions.experiment.rules import RULES, Rule, Verdict

PAGE = Path(__file__).parent / "reference/experiments.md"
BEGIN = "<!-- Generated from runtime/extensions/experiment/rules.py by docs/generate_rules.py. -->"
END = "<!-- End of the generated table. -->"

UNFINISHED = {Verdict.OWN: "Continues", Verdict.OTHER: "New run", Verdict.REFUSED: "Refused"}
FINISHED = UNFINISHED | {Verdict.OWN: "Restored"}


def row(rule: Rule) -> str:
    """A cell is empty where the rule leaves the decision to the next ones."""
    unfinished = UNFINISHED[rule.unfinished] if rule.unfinished else ""
    finished = FINISHED[rule.finished] if rule.finished else ""
    return f"| {rule.launch} | {unfinished} | {finished} |"


def render() -> str:
    """The text of the page, with a current table between its markers."""
    head = "| The launch | Unfinished run | Finished run |"
    lines = [BEGIN, "", head, "|---|---|---|", *map(row, RULES), "", END]
    before, rest = PAGE.read_text().split(BEGIN)
    _, after = rest.split(END)
    return before + "\n".join(lines) + after


if __name__ == "__main__":
    PAGE.write_text(render())
