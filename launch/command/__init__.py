"""Finds the job that a user's command starts under ``ftrain launch --attach``.

The command runs once, beside the job (``launch/supervisor/command.py``). Its Python processes load
this package, which sends the job to the supervisor instead of starting it.
``launch/supervisor/found_job.py`` then turns that job into a launch.

- ``startup/``: makes each of the command's Python processes install the hooks.
- ``hooks.py``: notices a process that is about to train without a launcher.
- ``launchers.py``: intercepts torchrun and DeepSpeed before they start their workers.
- ``handover.py``: sends the job to the supervisor, and waits until the job has finished.
- ``watched_rank.py``: the same start-up hook begins diagnosis in a rank under ``preset=watch``.
"""
