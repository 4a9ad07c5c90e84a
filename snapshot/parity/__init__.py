"""Parity across nodes: encoding, scrubbing, and rebuilding a lost node's snapshots.

Read ``protector.py`` first, then ``rebuilder.py``. They carry out the decisions of
``snapshot/protocol/protection.py`` and ``snapshot/protocol/rebuild.py``. The work is divided into
ranges, which run in the threads of ``snapshot/lanes.py`` over the connections of
``snapshot/network.py``. The survivors decode a lost node's state, so only the result crosses its
replacement's link.

Data:

- ``bundle.py``: a node's snapshots as one run of bytes, cut into chunks.
- ``layout.py``, ``slots.py``: the format of a node's parity, and the memory that holds it.
- ``stripes.py``: sums over a stripe's chunks, for both encoding and rebuilding.
- ``chunks.py``: serves ranges of snapshots and parity, and sums of them, to other nodes.
- ``loss_probability.py``: how likely a snapshot is to be lost despite parity.

Encoding:

- ``protector.py``: makes the node's parity, round after round.
- ``encoder.py``: fetches chunks from other nodes and encodes them, for one round.
- ``reuse.py``, ``frozen_digests.py``: keep the parity of frozen tensors from round to round.

Scrubbing:

- ``scrubber.py``: checks protected snapshots in the background, and repairs them.
- ``damage.py``: compares snapshots and parity with their digests.

Rebuilding:

- ``rebuilder.py``: rebuilds a lost node's snapshots into this node's slots.
- ``survivors.py``: what is left of a round of parity after a loss.
- ``reconstruction.py``: fetches the decoded ranges from the survivors, and verifies them.
- ``sums.py``: asks another node to add up one range of a stripe.
"""

from ftrain._compat import moved_names

__getattr__ = moved_names(__name__)
