"""Formats and delivers what the user reads, on the terminal and in notifications.

- ``console.py``: a job's messages, progress line and summary.
- ``terminal.py``: shares the terminal among the ranks' progress bars and the debugger.
- ``revealing.py``: shows a run's owner the texts that its records withhold.
- ``formatting.py``: formats sizes, ages, tables and progress bars.
- ``host_names.py``: adds host names to messages, because protocols know nodes only by number.
- ``step_numbers.py``: turns stored steps into those of their run or trainer, in messages.
- ``notifications.py``: posts notifications to the sender in ``launch/notify/``.
"""
