"""Writes random tokens to tokens/, and a copy of litgpt with the manual's diff."""

import re
import shutil
from importlib.util import find_spec
from pathlib import Path

import torch
from litdata.streaming import Cache, TokensLoader
from tool_litgpt import BLOCK, SAMPLES

torch.manual_seed(0)
Path("tokens").mkdir()
cache = Cache("tokens", chunk_size=4 * (BLOCK + 1), item_loader=TokensLoader(BLOCK + 1))
for index, row in enumerate(torch.randint(256, (SAMPLES, BLOCK + 1), dtype=torch.int32)):
    cache[index] = row
cache.done()
cache.merge()

page = Path(__file__).parents[2] / "docs/reference/frameworks.md"
section = page.read_text().split("\n## litgpt\n")[1]
diff = re.search(r"```diff\n(.*?)```", section, re.DOTALL)[1].splitlines(keepends=True)
before, after = ("".join(line[1:] or "\n" for line in diff if line[0] != sign) for sign in "+-")

shutil.copytree(Path(find_spec("litgpt").origin).parent, "litgpt")
script = Path("litgpt/pretrain.py")
source = script.read_text()
assert source.count(before) == 1, f"the diff in {page} does not fit this version of litgpt"
script.write_text(f"import ftrain\n{source.replace(before, after)}")
