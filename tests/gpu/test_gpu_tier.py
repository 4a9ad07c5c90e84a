"""The GPU tier's part of tests/features.toml, whose files can be imported only with CUDA."""

from tiers import assert_collected


def test_the_tables_tests_are_collected():
    assert_collected("gpu")
