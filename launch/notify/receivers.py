"""One attempt to deliver a notification to a webhook or a command.

A webhook's URL is a credential, so no message here repeats any part of it.
"""

from __future__ import annotations

import base64
import os
import re
import signal
import socket
import ssl
import subprocess
import urllib.error
import urllib.request
from contextlib import suppress
from http.client import HTTPException
from typing import Any
from urllib.parse import unquote, urlsplit

import msgspec

import ftrain
from ftrain.comms.environment import NOTIFY_URL_VARIABLE, inherited_environment
from ftrain.comms.errors import ConfigError
from ftrain.comms.host.process import describe_returncode
from ftrain.comms.transport.addresses import is_loopback
from ftrain.configs.schema import NotifyConfig
from ftrain.launch.common.output.notifications import Notification
from ftrain.launch.common.validation.health_command import health_arguments, require_runnable

HTTP_TIMEOUT_S, COMMAND_TIMEOUT_S = 5.0, 30.0
_SLACK_HOSTS = ("hooks.slack.com", "hooks.slack-gov.com")
_COMMAND_KEY = "notify.command"

Payload = dict[str, Any]


class DeliveryError(Exception):
    """An attempt failed.  ``retry_s`` is the least pause before the next; None: don't retry."""

    def __init__(self, reason: str, retry_s: float | None = 0.0) -> None:
        super().__init__(reason)
        self.retry_s = retry_s


def payload(notification: Notification, suppressed: int) -> Payload:
    """The JSON object of a notification.  Retries have the same ``id``."""
    run, host = notification.run, socket.gethostname()
    group = "" if run.group is None else f", group {run.group},"
    more = f" ({suppressed} more not sent: see ftrain report)" if suppressed else ""
    return {
        "id": os.urandom(8).hex(),
        "kind": notification.kind,
        "text": f"ftrain run {run.run_id}{group} on {host}: {notification.text}{more}",
        **msgspec.structs.asdict(run),
        "host": host,
        "time_s": notification.time_s,
        "suppressed": suppressed,
        "data": notification.data,
    }


def slack_payload(text: str) -> Payload:
    """A message that Slack shows literally: no markup, link or mention."""
    text = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    text = text.replace("@", "@\N{ZERO WIDTH SPACE}")  # compatible chats act on a bare @channel
    return {"text": text, "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}


class Webhook:
    """Posts to a URL.  Raises :class:`ConfigError` if it is none."""

    name = "the webhook"

    def __init__(self, url: str, form: str) -> None:
        try:
            parts = urlsplit(url)
            valid = re.fullmatch(r"https?://[!-~]+", url) and parts.hostname and parts.port != 0
        except ValueError:
            valid = False
        if not valid:
            raise ConfigError(
                f"notify.url or {NOTIFY_URL_VARIABLE} must be an http:// or https:// URL, in ASCII"
                " and without spaces: copy the webhook's address again"
            )
        self._slack = form == "slack" or (form == "auto" and parts.hostname in _SLACK_HOSTS)
        self._headers = {"Content-Type": "application/json"}
        self._headers["User-Agent"] = f"ftrain/{ftrain.__version__}"
        user, _, address = parts.netloc.rpartition("@")
        if user:
            token = base64.b64encode(unquote(user if ":" in user else f"{user}:").encode())
            self._headers["Authorization"] = f"Basic {token.decode()}"
        self._url = parts._replace(netloc=address).geturl()
        self._direct = is_loopback(parts.hostname or "")

    def deliver(self, message: Payload) -> None:
        """Post the message once; raises :class:`DeliveryError`."""
        body = msgspec.json.encode(slack_payload(message["text"]) if self._slack else message)
        # No redirect handler: it would turn the POST into a GET, which succeeds with nothing sent.
        opener = urllib.request.OpenerDirector()
        opener.add_handler(urllib.request.ProxyHandler({} if self._direct else None))
        opener.add_handler(urllib.request.HTTPHandler())
        opener.add_handler(urllib.request.HTTPSHandler())
        request = urllib.request.Request(self._url, body, self._headers)
        try:
            with opener.open(request, timeout=HTTP_TIMEOUT_S) as response:
                status, retry_after = response.status, response.headers.get("Retry-After", "")
        except (OSError, HTTPException, ValueError) as error:
            raise DeliveryError(_without_url(error)) from None
        if status in (408, 429) or status >= 500:
            pause_s = float(retry_after) if retry_after.isdecimal() else 0.0
            raise DeliveryError(f"HTTP status {status}", pause_s)
        if not 200 <= status < 300:
            raise DeliveryError(f"HTTP status {status}: check the URL and notify.format", None)

    def abort(self) -> None:
        """Do nothing: no request outlives this process."""


def _without_url(error: BaseException) -> str:
    if isinstance(error, urllib.error.URLError) and isinstance(error.reason, BaseException):
        error = error.reason
    if isinstance(error, TimeoutError):
        return f"no answer within {HTTP_TIMEOUT_S:g} s"
    if isinstance(error, ssl.SSLError):
        return f"TLS error {error.reason}"
    return (error.strerror if isinstance(error, OSError) else "") or type(error).__name__


class Command:
    """Runs a program without a shell.  Raises :class:`UsageError` if there is no such program."""

    name = _COMMAND_KEY

    def __init__(self, command: str) -> None:
        require_runnable(command, _COMMAND_KEY)
        self._arguments = health_arguments(command, _COMMAND_KEY)
        self._running: set[subprocess.Popen[bytes]] = set()

    def deliver(self, message: Payload) -> None:
        """Run the command with the message on its stdin; raises :class:`DeliveryError`."""
        variables = {"FTRAIN_NOTIFY_KIND": message["kind"]}
        variables["FTRAIN_NOTIFY_TEXT"] = message["text"].replace("\0", "")
        try:
            process = subprocess.Popen(
                self._arguments,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                env=inherited_environment() | variables,
                process_group=0,
            )
        except (OSError, ValueError) as error:
            raise DeliveryError(f"it can't be started: {error}") from None
        self._running.add(process)
        try:
            process.communicate(msgspec.json.encode(message) + b"\n", COMMAND_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            _kill(process)
            process.communicate()
            raise DeliveryError(f"it did not end within {COMMAND_TIMEOUT_S:g} s") from None
        finally:
            self._running.discard(process)
        if process.returncode:
            raise DeliveryError(describe_returncode(process.returncode))

    def abort(self) -> None:
        """Kill the commands that are still running."""
        for process in list(self._running):
            _kill(process)


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(OSError):
        os.killpg(process.pid, signal.SIGKILL)


Receiver = Webhook | Command


def receivers(config: NotifyConfig) -> list[Receiver]:
    """Create the configured receivers; raises as their constructors do."""
    found: list[Receiver] = [Webhook(config.url, config.format)] if config.url else []
    return [*found, Command(config.command)] if config.command.strip() else found
