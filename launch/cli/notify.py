"""``ftrain notify``: sends a test notification with the settings of a launch."""

from __future__ import annotations

from collections.abc import Sequence

from ftrain.comms.environment import NOTIFY_URL_VARIABLE
from ftrain.comms.errors import UsageError
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.common.output.notifications import Run, notification
from ftrain.launch.notify.receivers import DeliveryError, payload
from ftrain.launch.supervisor.notifying import configured_receivers
from ftrain.launch.supervisor.options import Parser, parse_launch


def notify_command(tokens: Sequence[str]) -> int:
    """The command line; returns 0 if every receiver took the notification, else 1."""
    parser = Parser(
        prog="ftrain notify",
        usage="ftrain notify [launch options] [key=value ...]",
        description="Send a test notification to the receivers that `ftrain launch` would use with"
        " the same arguments.",
        epilog=f"example: {NOTIFY_URL_VARIABLE}=https://... ftrain notify",
    )
    parser.parse_args([token for token in tokens if token in ("-h", "--help")])
    request = parse_launch(tokens)
    config = resolve(request.overrides, request.user_config)
    receivers = configured_receivers(config.notify)
    if not receivers:
        raise UsageError(f"no receiver: set {NOTIFY_URL_VARIABLE}, notify.url or notify.command")
    test = notification(Run(config.launch.run_id or "test"), "test", "this is a test notification")
    code = 0
    for receiver in receivers:
        try:
            receiver.deliver(payload(test, 0))
            print(f"{receiver.name} took the notification")
        except DeliveryError as error:
            print(f"{receiver.name} failed: {error}")
            code = 1
    return code
