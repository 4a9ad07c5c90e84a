"""Training scripts that hide one piece of state: of some kind, in some place, and changed at times.

They take ``STEPS`` and ``RUN_DIR`` from the environment, and leave their weights in ``result``.
"""

# ruff: noqa: E501
import random
import textwrap
from dataclasses import dataclass

# The first value, a statement that changes {v}, and a number that is computed from it.
KINDS = {
    "counter": ("0", "{v} += 1", "{v}"),
    "mean": ("0.0", "{v} = 0.5 * {v} + value", "{v}"),
    "best": ("math.inf", "{v} = min({v}, value)", "min({v}, 9)"),
    "flag": ("False", "{v} = True", "int({v})"),
    "text": ("'warm'", "{v} += '!'", "len({v})"),
    "list": ("[]", "{v}.append(value)", "sum({v})"),
    "long list": ("[0] * 3000", "{v}[2000 + step] = 1", "sum({v})"),
    "deque": ("collections.deque([0.0], 3)", "{v}.append(value)", "sum({v})"),
    "set": ("set()", "{v}.add(f'step {{step}}')", "len({v})"),
    "dict": ("{'a': {'b': {'c': 0}}, 'began': time.time()}", "{v}['a']['b']['c'] += 1", "{v}['a']['b']['c']"),
    "tensor": ("torch.zeros(3)", "{v}.data.add_(value)", "{v}.sum()"),
    "sparse writes": ("torch.zeros(5000)", "{v}[7 + step] = 1", "{v}.sum()"),
    "large tensor": ("torch.zeros(1 << 18)", "{v}[7 + step] = 1", "{v}.sum()"),
    "array": ("numpy.zeros(10_000)", "{v}[step] += value", "{v}.sum()"),
    "module": ("torch.nn.Linear(2, 2)", "{v}.weight.data.mul_(0.5)", "{v}.weight.sum().item()"),
    "python generator": ("random.Random(1)", "{v}.random()", "copy.copy({v}).random()"),
    "numpy generator": ("numpy.random.default_rng(1)", "{v}.random()", "copy.deepcopy({v}).random()"),
    "torch generator": ("torch.Generator()", "torch.rand(1, generator={v})", "{v}.get_state().sum() % 7"),
    "iterator": ("itertools.count()", "next({v})", "next({v})"),
    "generator function": ("(n for n in range(999))", "next({v})", "next({v})"),
}  # fmt: skip
WHEN = {"always": "True", "periodically": "step % 4 == 3", "once": "step == 2"}
WHEN["under an option"] = "interval > 0 and step % interval == 2"
USED = {"always": "True", "late": "step == STEPS_WHOLE - 2"}

_FUNCTIONS = """
def change(step, value):
    {declare}
    {change}
def amount():
    return {read}
"""
_METHODS = """
    def change(self, step, value):
        {change}
    def amount(self):
        return {read}
"""
_CALLS = "change(step, value)", "amount()"
_OF_THING = "thing.change(step, value)", "thing.amount()"
_THING = "class Thing:\n    def __init__(self):\n        self.hidden = {first}" + _METHODS
_SAVES = "    def state_dict(self):\n        return {{}}\n    def load_state_dict(self, state):\n        pass\n"
# The expression for the value, the set-up, and how the loop changes and reads it, if not directly.
PLACES = {
    "global": ("hidden", "hidden = {first}", None),
    "local": ("hidden", "hidden = {first}", None),
    "global of functions": ("hidden", "hidden = {first}" + _FUNCTIONS.replace("{declare}", "global hidden"), _CALLS),
    "closure": (
        "hidden",
        "def make():\n    hidden = {first}"
        + textwrap.indent(_FUNCTIONS.replace("{declare}", "nonlocal hidden"), "    ")
        + "    return change, amount\nchange, amount = make()",
        _CALLS,
    ),
    "attribute": ("self.hidden", _THING + "thing = Thing()", _OF_THING),
    "namespace": ("args.hidden", "args = argparse.Namespace(hidden={first})", None),
    "item": ("config['train']['hidden']", "config = {{'train': {{'hidden': {first}}}}}", None),
    "object in containers": (
        "self.hidden",
        _THING + "things = {{'all': [Thing(), Thing()]}}",
        ("things['all'][1].change(step, value)", "things['all'][1].amount()"),
    ),
    "class attribute": ("Shared.hidden", "class Shared:\n    hidden = {first}", None),
    "function attribute": ("tool.hidden", "def tool():\n    pass\ntool.hidden = {first}", None),
    "layer": (
        "self.hidden",
        _THING.replace("Thing:", "Thing(torch.nn.Module):").replace("self.hidden = {first}", "super().__init__()\n        self.hidden = {first}")
        + "    def forward(self, x):\n        return x\nmodel.append(Thing())",
        ("model[1].change(step, value)", "model[1].amount()"),
    ),
    "registered object": ("self.hidden", _THING + _SAVES + "thing = objects['thing'] = Thing()", _OF_THING),
    "other module": ("hidden", "import MODULE", ("MODULE.change(step, value)", "MODULE.amount()")),
    "imported functions": ("hidden", "from MODULE import amount, change", _CALLS),
}  # fmt: skip

_IMPORTS = (
    "import argparse, collections, copy, itertools, math, os, random, time\nimport numpy, torch\n"
)
_BODY = """
torch.manual_seed(0)
model, objects, interval, STEPS_WHOLE = torch.nn.Sequential(torch.nn.Linear(4, 1)), {{}}, 5, 14
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data = list(torch.randn(6, 3, 4))
{set_up}
began, shown = time.time(), 0.0
continued = {{"launch": {{"run_dir": os.environ.get("RUN_DIR"), "run": "continue"}}}}
config_of_run = continued if "RUN_DIR" in os.environ else None
session = ftrain.Session(
    model=model, optimizer=optimizer, data=data, total_steps=int(os.environ["STEPS"]),
    config=config_of_run, **objects
)
for step, batch in session.steps():
    scale = 1.0
    if {used}:
        scale = 1 / (1 + abs(float({read})))
    loss = model(batch).square().mean() * scale
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=loss)
    value = loss.item()
    shown = 0.9 * shown + value
    if {when}:
        {change}
session.close()
print("shown", shown, time.time() - began)
result.extend(model[0].weight.flatten().tolist())
"""


@dataclass(frozen=True)
class Case:
    kind: str
    place: str
    when: str
    used: str

    @classmethod
    def draw(cls, seed):
        """Consecutive seeds go through all kinds and places."""
        rng, kinds, places = random.Random(seed), list(KINDS), list(PLACES)
        place = places[(seed + seed // len(kinds)) % len(places)]
        return cls(kinds[seed % len(kinds)], place, rng.choice(list(WHEN)), rng.choice(list(USED)))

    def write(self, folder, module):
        """Returns the script's path; ``module`` names the file that it may import."""
        (first, change, read), (where, set_up, calls) = KINDS[self.kind], PLACES[self.place]
        parts = {"first": first, "change": change.format(v=where), "read": read.format(v=where)}
        functions = PLACES["global of functions"][1].format(**parts)
        (folder / f"{module}.py").write_text(_IMPORTS + functions)
        change, read = calls or (parts["change"], parts["read"])
        body = _BODY.format(
            set_up=set_up.format(**parts),
            change=change,
            read=read,
            when=WHEN[self.when],
            used=USED[self.used],
        ).replace("MODULE", module)
        if self.place == "local":
            body = f"def main():{textwrap.indent(body, '    ')}main()\n"
        (path := folder / "train.py").write_text(
            f"{_IMPORTS}import ftrain\nresult = []\n{body}print('WEIGHTS', result)\n"
        )
        return path
