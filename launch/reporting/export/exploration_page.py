"""The HTML report of ``ftrain explore``: findings, the causal graph and the trials."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

import jinja2

from ftrain.launch.reporting.exploration import Exploration, effects_text, plan_text
from ftrain.launch.reporting.export.causal_graph import draw
from ftrain.launch.reporting.export.output import replacing
from ftrain.recovery.protocol.exploration.search import STAGES


def write(result: Exploration, path: Path) -> None:
    """Write the page, for its owner only: it has the whole command of each replay."""
    assets = files("ftrain.launch.reporting.export")
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    environment.filters |= {"plan": plan_text, "effects": effects_text}
    text = environment.from_string(assets.joinpath("exploration.html").read_text("utf-8")).render(
        result=result,
        graph=draw(result),
        stages=STAGES,
        style=assets.joinpath("page.css").read_text("utf-8"),
    )
    with replacing(path, private=True) as file:
        file.write(text.encode(errors="replace"))
