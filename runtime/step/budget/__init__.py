"""Measures what protection costs a rank, and takes snapshots at the intervals that result.

``runtime/step/observers/budget.py`` collects the measured costs.  The rule in
``snapshot/protocol/budget.py`` chooses the intervals from them and from the time between failures,
within the overhead budget.  The coordinator estimates that time from the run's history
(``recovery/protocol/failure_history.py``), and the agents put it into the ranks' telemetry pages.

- ``pacer.py``: follows the agreed schedule: when to take a snapshot, and when to wait for parity.
- ``stalls.py``: times how long ftrain holds up training.
- ``bookkeeping.py``: times ftrain's own work in a step.
- ``hook_cost.py``: measures what the hooks for diagnosis cost.
"""
