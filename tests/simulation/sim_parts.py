"""Builds membership machines for the simulations: elastic ones, and those with a wrong part."""

from __future__ import annotations

from ftrain.recovery.protocol.membership.elastic import ElasticSize
from ftrain.recovery.protocol.membership.membership import Membership


class Elastic(Membership):
    """The machine of an elastic job, whose size policy the checkers can look at."""

    size_policy = ElasticSize

    def __init__(self, *, policy, **settings):
        self.sizing = self.size_policy(policy, settings["nodes"])
        super().__init__(sizing=self.sizing, **settings)


def as_part(attribute, machine=Membership):
    """Turn a subclass of a part into a ``machine`` that has it as its ``attribute``."""

    def decorate(part):
        def __init__(self, **options):
            machine.__init__(self, **options)
            getattr(self, attribute).__class__ = part

        return type(part.__name__, (machine,), {"__init__": __init__})

    return decorate


def as_size_policy(policy):
    """Turn a subclass of the size policy into an elastic machine that is given it."""
    return type(policy.__name__, (Elastic,), {"size_policy": policy})
