"""What a trainer in a replica group gets from the launch: its mode and its data."""

from types import SimpleNamespace

import groups_model
import pytest
from torch.utils.data import DataLoader, WeightedRandomSampler

import ftrain
from ftrain.configs.schema import DilocoConfig, FleetConfig, FtrainConfig, LaunchConfig
from ftrain.runtime.integrations.groups import frozen_digest, group_for, require_same_layout


def group(replicas="sync", *, attach=False, diloco=None, **fleet):
    config = FtrainConfig(
        fleet=FleetConfig(coordinator="127.0.0.1:1", group=0, **fleet),
        launch=LaunchConfig(attach=attach),
        diloco=diloco or DilocoConfig(),
    )
    return group_for(replicas, None, SimpleNamespace(config=config, context=1, world_size=1))


def test_the_launch_chooses_the_mode_for_an_unchanged_program():
    assert group(None, attach=True).replicas == "sync"
    assert group(None, attach=True, diloco=DilocoConfig(bits=4)).replicas == "diloco"
    with pytest.raises(ftrain.SessionError, match="it is 'sync', 'diloco' or None"):
        group("async")


def test_an_epoch_is_divided_among_the_groups_and_keeps_its_length():
    two, three = group(epoch_groups=2), group(epoch_groups=3)
    assert len(two.use(DataLoader(range(20), 3), 1, -1)) == 4
    assert len(three.use(DataLoader(range(20), 4, drop_last=True), 1, -1)) == 1
    require_same_layout(two.layout, two)
    with pytest.raises(ftrain.StateError, match="epoch_groups is 3 here and 2 in the saved run"):
        require_same_layout(two.layout, three)
    with pytest.raises(ftrain.StateError, match="was not a replica group"):
        require_same_layout(None, two)
    with pytest.raises(ftrain.SessionError, match="samples of a WeightedRandomSampler"):
        group().use(DataLoader(range(2), sampler=WeightedRandomSampler([1, 1], 2)), 1, -1)


def test_only_frozen_weights_are_compared():
    net = groups_model.Net()
    before = frozen_digest(net)
    net.head.bias.data += 1
    assert frozen_digest(net) == before
    net.base.weight.data[-1, -1] += 1e-6
    assert frozen_digest(net) != before
