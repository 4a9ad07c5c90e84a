"""A rank's part in ``recovery.in_place``: it outlives failed peers, or joins running ranks.

Read ``rank.py`` first.  ``runtime/step/rollback/`` takes the surviving ranks to the next
generation, and docs/design/recovery.md explains the protocol.

- ``rank.py``: ``InPlaceRank``, which manages the rank's process groups across generations.
- ``router.py``: redirects each collective to the current connections, or answers it locally.
- ``groups.py``: reconnects the script's process groups, and aborts their old connections.
- ``set_up.py``: records the collectives of the script's set-up, and replays them in a new rank.
- ``survivor.py``: discards the step in which a peer has failed.
"""
