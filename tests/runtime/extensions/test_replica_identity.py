"""Data that both the script and ftrain shard over replica groups."""

from unittest import mock

import pytest

from ftrain.runtime.extensions.replicas import identity


def test_the_warning_names_the_scripts_line(monkeypatch):
    monkeypatch.setattr(identity, "_script_asked", True)
    environment = mock.Mock(rank=0)
    environment.context.config.fleet.group = 1
    with pytest.warns(UserWarning, match="shard_data=False") as caught:
        identity.assign_data(mock.Mock(sharded_over_groups=True), environment, None)
    assert [warning.filename for warning in caught] == [__file__]
