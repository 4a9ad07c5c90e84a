"""How diagnosis estimates its own cost, and keeps its errors from the script."""

from itertools import product

import pytest

from ftrain.runtime.base.patching import switches
from ftrain.runtime.extensions.diagnosis import wrapper
from ftrain.runtime.step.budget.hook_cost import CostAccount, digest_ns, recording_ns


def charged(account, exposed=1.0):
    before_ns = recording_ns()
    account.end_step(exposed)
    return recording_ns() - before_ns


@pytest.fixture
def timed_hook(monkeypatch):
    """A hook's dispatch takes 5 ns, its own code 3 ns, and the wrapped call far longer."""
    now, probes, account = [0], [], CostAccount()
    monkeypatch.setattr(wrapper, "thread_time_ns", lambda: now[0])

    def takes(spent_ns):
        now[0] += spent_ns
        return True

    cost = account.add_hook(lambda: probes.append(takes(5)))
    hook = wrapper.wrapped(takes, lambda args: takes(2), lambda state, result: takes(1), cost)
    return account, hook, probes


def test_each_call_is_charged_with_its_dispatch_and_few_are_sampled(timed_hook):
    account, hook, probes = timed_hook
    for _ in range(100):
        for _ in range(30):
            hook(1000)
        assert charged(account) == 30 * 8
    assert len(probes) < 3000 / 20
    assert charged(account) == 0


def test_only_the_share_that_holds_up_a_gpu_is_charged(timed_hook):
    account, hook, _ = timed_hook
    for _ in range(10):
        hook(1000)
    assert charged(account, exposed=0.25) == 20


def test_a_digest_is_spread_over_the_following_steps():
    account, before_ns = CostAccount(), digest_ns()
    assert not any(charged(account) for _ in range(100))
    for _ in range(2):
        account.add_digest(5000)
        assert [charged(account) for _ in range(100)] == [50] * 100
    assert (charged(account), digest_ns() - before_ns) == (0, 10_000)


@pytest.mark.parametrize(("broken", "raises"), [*product(("begin", "end"), (False, True))])
def test_a_broken_hook_changes_neither_result_nor_error(broken, raises, monkeypatch, capsys):
    monkeypatch.setattr(switches, "failed", set())
    monkeypatch.setattr(switches, "_off", set())
    calls = []

    def original(value):
        calls.append("original")
        return {}[value] if raises else value

    def part(name):
        return lambda *args: calls.append(name) or 1 / (name != broken)

    hook = wrapper.wrapped(original, part("begin"), part("end"), CostAccount().add_hook())
    for _ in range(2):
        if raises:
            with pytest.raises(KeyError):
                hook(7)
        else:
            assert hook(7) == 7
    assert calls == ["begin", "original", *["end"] * (broken == "end"), "original"]
    assert "diagnosis has failed" in capsys.readouterr().err
