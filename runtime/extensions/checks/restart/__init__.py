"""The restart check: does a restarted rank have the same values, and compute the same steps?

After a restore, also in a new launch, each rank compares its values with the snapshot's inventory
(``resume.py``).  After a failure, the plan also makes it repeat a step
(``recovery/protocol/restart_check.py``).  ``observer.py`` compares that step with the fingerprint
that the rank's predecessor left in the agent's memory (``comms/monitoring/fingerprints.py``).  The
coordinator logs the incident once every node has its result.

The script's values:

- ``resume.py``: gives each snapshot an inventory, and checks a resumed rank against it.
- ``inventory.py``: digests the script's values, nearest first and within a counted allowance.
- ``generators.py``: finds the random number generators that libraries hold.
- ``lost_values.py``: decides which differences from the inventory count.
- ``reads.py``: observes whether the first update reads a lost attribute.

The repeated steps:

- ``observer.py``: records the first steps after each snapshot, and reports the result.
- ``digests.py``, ``live_sample.py``: fingerprints of a snapshot, and of a step that gets none.
- ``comparison.py``: compares repeated steps with their first run.
- ``differences.py``: tells rounding errors from real differences.

The result:

- ``results.py``: combines what the inventory and the repeated steps have shown.
- ``wording.py``: fits the result into five lines.
"""
