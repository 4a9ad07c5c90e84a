"""Formats, retries and the rate limit, against a real HTTP receiver and real commands."""

import asyncio
import json
import os
import shlex
import socket
import threading
import time

import pytest
import yaml
from launching import wait_for
from webhook import TOKEN, receiving

from ftrain.configs.parser.resolve import resolve, to_overrides
from ftrain.launch.cli import main
from ftrain.launch.common.output import notifications
from ftrain.launch.common.output.notifications import EventNotifications, Run, notification
from ftrain.launch.notify import outbox, receivers, sender
from ftrain.launch.notify.outbox import Outbox
from ftrain.launch.notify.receivers import Command, DeliveryError, Webhook, payload

RUN = Run("r")
MARKUP = "<!channel> @here <http://a|b> *x* & $(touch pwned) `touch pwned` '\"; é\0\udcff"


@pytest.fixture
def hook(monkeypatch):
    monkeypatch.setattr(receivers, "HTTP_TIMEOUT_S", 120.0)
    monkeypatch.setattr(outbox, "RETRY_PAUSES_S", (0.0, 0.0))
    with receiving() as server:
        yield server


def message(text, kind="incident"):
    return notification(RUN, kind, str(text))


def sent(hook):
    return [(one["text"].split(": ")[1].split()[0], one["suppressed"]) for one in hook.messages]


def test_text_stays_text_in_json_in_slack_and_for_a_command(hook, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    body = payload(message(MARKUP), 0)
    Webhook(hook.url.replace("//", "//me:p%40ss@"), "auto").deliver(body)
    Webhook(hook.url, "slack").deliver(body)
    (path, headers, plain), (_, _, slack) = hook.requests
    assert path == f"/hook/{TOKEN}?a=1&b=2"
    assert headers["Authorization"] == "Basic bWU6cEBzcw=="
    assert plain["text"].endswith(MARKUP[:-1] + "?")
    assert slack["mrkdwn"] is False
    assert "&lt;!channel&gt; @\u200bhere &lt;http://a|b&gt; *x* &amp; " in slack["text"]
    assert Webhook("https://hooks.slack.com/services/x", "auto")._slack  # nothing is sent

    Command("""sh -c 'cat >in; echo "$FTRAIN_NOTIFY_KIND $FTRAIN_NOTIFY_TEXT" >text'""").deliver(
        body
    )
    assert json.loads((tmp_path / "in").read_text()) == plain
    assert (tmp_path / "text").read_text() == f"incident {plain['text']}\n".replace("\0", "")
    assert not (tmp_path / "pwned").exists()
    assert len(message("x" * 10**6).text) == 2001


@pytest.mark.parametrize(("status", "retry_s"), [(503, 0), (429, 7), (404, None), (302, None)])
def test_only_passing_errors_are_retried(hook, status, retry_s):
    hook.statuses = [status]
    with pytest.raises(DeliveryError, match=f"HTTP status {status}") as caught:
        Webhook(hook.url, "json").deliver({})
    assert caught.value.retry_s == retry_s


def test_a_silent_webhook_and_a_stuck_command_time_out(hook, monkeypatch):
    monkeypatch.setattr(receivers, "HTTP_TIMEOUT_S", 0.05)
    monkeypatch.setattr(receivers, "COMMAND_TIMEOUT_S", 0.05)
    hook.statuses = [None]
    with pytest.raises(DeliveryError, match="no answer within"):
        Webhook(hook.url, "json").deliver({})
    with pytest.raises(DeliveryError, match="did not end within"):
        Command("sleep 1000").deliver(payload(message(""), 0))


def test_retries_keep_the_id_and_an_undelivered_notification_is_counted(hook, capsys):
    hook.statuses = [500, 200, 500, 500, 500, 200, 500]
    box = Outbox(Webhook(hook.url, "json"))
    for number in range(3):
        box.add(message(number))
    wait_for(lambda: len(hook.requests) == 6 and not box._unreported)
    box.end(message("end"))
    assert sent(hook) == [("0", 0), ("1", 0), ("2", 1), ("end", 0)]
    assert len(hook.requests) == 8
    assert capsys.readouterr().err == "ftrain: notify: the webhook failed: HTTP status 500\n" * 3


def test_the_rate_limit_keeps_the_first_the_newest_and_the_end(hook, monkeypatch):
    monkeypatch.setattr(outbox, "INTERVAL_S", 1e6)
    box = Outbox(Webhook(hook.url, "json"))
    for number in range(20):
        box.add(message(number))
        wait_for(lambda number=number: len(hook.messages) > min(number, 4))
    with box._changed:  # the interval passes
        box._refilled_s -= 1e6
        box._changed.notify()
    wait_for(lambda: len(hook.messages) == 6 and not box._unreported)
    box.add(message(20))
    box.add(message(21))
    box.end(message("end"))
    assert sent(hook) == [*((str(n), 0) for n in range(5)), ("19", 14), ("end", 2)]
    assert "(2 more not sent" in hook.messages[-1]["text"]


def test_the_end_overtakes_a_delivery_that_is_stuck(hook, monkeypatch):
    monkeypatch.setattr(outbox, "_DRAIN_S", 0.0)
    hook.statuses = [None]
    box = Outbox(Webhook(hook.url, "json"))
    box.add(message("stuck"))
    box.add(message("queued"))
    wait_for(lambda: hook.requests)
    box.end(message("end"))
    assert sent(hook) == [("stuck", 0), ("end", 2)]


def test_one_host_of_many_claims_the_end_until_the_claim_is_old(tmp_path):
    prefix, won = str(tmp_path / "r@notified-end"), []
    hosts = [threading.Thread(target=lambda: won.append(sender._claim(prefix))) for _ in range(8)]
    for host in hosts:
        host.start()
    for host in hosts:
        host.join()
    assert sorted(won) == [False] * 7 + [True]
    os.utime(f"{prefix}-0.launch", (0, 0))
    assert [sender._claim(prefix), sender._claim(prefix)] == [True, False]


def test_only_long_waits_and_other_launches_groups_are_reported():
    def wait(name, waited_s, **more):
        data = {"name": name, "what": f"{{{name}}}", "since_s": time.time() - waited_s}
        return {"data": data | {"waited_s": waited_s} | more}

    async def run():
        long_s = notifications.LONG_WAIT_S
        events = EventNotifications(RUN, own_groups=range(2), send=posted.append)
        events.hear("fleet", {"text": "ours", "lost": [1]})
        events.hear("fleet", {"text": "theirs", "lost": [1, 2]})
        events.hear("verdict", {"text": "slow", "syndrome": "s", "stacks": {"0": "long"}})
        events.hear("verdict", {"text": "an evaluation", "syndrome": "s", "notified": False})
        events.hear("info", {"text": "nothing"})
        for fields in (
            wait("short", 2),
            wait("start", long_s, routine=True),
            wait("nodes", long_s),
            wait("nodes", 2 * long_s),
            wait("short", 3, ended=True),
            wait("nodes", 3 * long_s, ended=True),
        ):
            events.hear("wait", fields)
            for _ in range(5):
                await asyncio.sleep(0)

    posted = []
    asyncio.run(run())
    assert [one.kind for one in posted] == ["group_lost", "verdict", "wait", "wait_ended"]
    assert posted[1].data == {"syndrome": "s"}
    assert posted[2].text.startswith("waiting for {nodes}; 1.")
    assert posted[3].text == "waited 3.0 min for {nodes}"


@pytest.mark.slow
def test_ftrain_notify_tries_each_receiver_and_no_message_shows_the_url(hook, capsys, monkeypatch):
    monkeypatch.setenv("FTRAIN_NOTIFY_URL", hook.url)
    assert main(["notify", "notify.url=<hidden>", "notify.command=true", "train.py"]) == 0
    assert hook.kinds == ["test"]
    assert main(["notify", f"notify.command=sh -c {shlex.quote('exit 3')}"]) == 1
    monkeypatch.delenv("FTRAIN_NOTIFY_URL")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert (
            main(["notify", f"notify.url=http://127.0.0.1:{closed.getsockname()[1]}/{TOKEN}"]) == 1
        )
    for wrong in (
        *(f"notify.url={hook.url} x", f"notify.url=ftp://127.0.0.1/{TOKEN}", "notify.url=<hidden>"),
        *(f"notify.urll={hook.url}", f"notify={hook.url}", f"notify.format={hook.url}"),
        *("notify.command=no-such-program", "notify.url="),
    ):
        assert main(["notify", wrong]) == 2, wrong
    out, err = capsys.readouterr()
    assert "notify.command failed: exit code 3" in out
    assert "the webhook failed: Connection refused" in out
    assert TOKEN not in out + err

    assert main(["launch", "--cfg", "job", f"notify.url={hook.url}"]) == 0
    assert yaml.safe_load(capsys.readouterr().out)["notify"]["url"] == "<hidden>"
    assert to_overrides(resolve([f"notify.url={hook.url}", "notify.command=true"])) == []
