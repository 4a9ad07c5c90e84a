"""The sender process, which delivers a launch's notifications to a webhook or a command.

The sender is outside the supervisor's process tree, so that it can report a killed supervisor.
Coordinators and supervisors post to it on an inherited socket
(``launch/common/output/notifications.py``).

- ``sender.py``: starts the process, and runs its loop.
- ``outbox.py``: one receiver's queue, with its rate limit and retries.
- ``receivers.py``: one attempt to deliver to a webhook or a command.
"""
