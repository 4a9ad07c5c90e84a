"""What the launches of ``preset=watch`` say about turning ftrain on.

- ``launch_log.py``: the records of one launch, and when its ranks ended or went on.
- ``actions.py``: what ftrain would have done, and the settings that avoid the false alarms.
- ``lost_time.py``: the time lost to hangs, slow ranks and restarts.
- ``cost.py``: what watching has cost.
- ``findings.py``: ``WatchFindings``, all of these for a run, and the answer.
- ``text.py``: the findings as lines, for the terminal and the page.
"""
