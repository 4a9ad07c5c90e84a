"""``recovery.keep`` saves the attributes and globals that it names."""

import sys
from types import ModuleType

import pytest
import torch

import ftrain
from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.resolve import resolve


class Counter:
    def __init__(self):
        self.count = 0

    @property
    def twice(self):
        return 2 * self.count


class Collator(Counter):
    def __call__(self, rows):
        return torch.stack(rows)


class Block(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.helpers = {"counter": Counter()}


@pytest.fixture
def train(tmp_path, monkeypatch):
    def run(steps, entries):
        monkeypatch.setitem(sys.modules, "my.script", script := ModuleType("my.script"))
        model, collator = torch.nn.Sequential(Block(), torch.nn.Sequential(Block())), Collator()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = torch.utils.data.DataLoader(torch.ones(9, 2), collate_fn=collator)
        counters = [model[0].helpers["counter"], model[1][0].helpers["counter"], collator]
        config = [f"launch.run_dir={tmp_path}", f"recovery.keep=[{entries}]"]
        with ftrain.Session(
            model=model, optimizer=optimizer, data=loader, total_steps=steps, config=config
        ) as session:
            script.seen = []  # after the restore
            for step, batch in session.steps():
                model(batch).sum().backward()
                optimizer.step()
                script.seen.append(step)
                for amount, counter in enumerate(counters, 1):
                    counter.count += amount
        return [one.count for one in counters], script.seen

    return run


def test_each_instance_and_a_global_continue(train):
    train(2, "Counter.count,my.script:seen")
    assert train(5, "Counter.count,my.script:seen") == ([5, 10, 15], [0, 1, 2, 3, 4])


def test_only_what_is_named_continues(train, capsys):
    train(2, "Collator.count")
    assert train(5, "Collator.count,my.script:seen") == ([3, 6, 15], [2, 3, 4])
    assert "the resumed run did not save seen" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("Colator.count", "names no class in use (did you mean 'Collator'?)"),
        ("Collator.cuont", "names no attribute of Collator (did you mean 'count'?)"),
        ("Counter.twice", "is a function or a read-only property"),
        ("my.scrip:seen", "names no imported module (did you mean 'my.script'?)"),
        ("my.script:sen", "names no global variable of my.script (did you mean 'seen'?)"),
    ],
)
def test_an_entry_that_matches_nothing_is_refused(train, entry, message):
    with pytest.raises(ConfigError) as error:
        train(2, f"Counter.count,{entry}")
    assert f"recovery.keep, on rank 0: '{entry}' {message}" in str(error.value)


@pytest.mark.parametrize("entry", ["best", "a.B.c", "A.", ":best", "a:b:c", "__main__:a.b"])
def test_a_malformed_entry_is_refused(entry):
    with pytest.raises(ConfigError, match=f"recovery.keep has '{entry}': write ClassName"):
        resolve([f"recovery.keep=[{entry}]"])
