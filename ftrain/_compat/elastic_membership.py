"""The released machine of an elastic job.  ftrain gives ``Membership`` a size policy instead."""

from __future__ import annotations

from typing import Any

from ftrain.recovery.protocol.membership.elastic import ElasticPolicy, ElasticSize
from ftrain.recovery.protocol.membership.membership import Membership


class ElasticMembership(Membership):
    """A :class:`Membership` that runs on ``policy.nodes_min`` to ``nodes`` nodes."""

    def __init__(self, *, policy: ElasticPolicy, **settings: Any) -> None:
        super().__init__(sizing=ElasticSize(policy, settings["nodes"]), **settings)
