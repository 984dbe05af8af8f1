"""A change of usage drops a quota's cached results, whichever of them exist."""

import pytest

from raftalloc.core.state.quotas.shares import ShareCache

TABLES = (
    "by_row",
    "of_resources",
    "keyed",
    "paths",
    "usage",
    "groups",
    "watched",
    "historical",
    "counted",
)


@pytest.mark.parametrize("name", TABLES)
def test_only_entry_is_dropped(name):
    cache = ShareCache()
    getattr(cache, name)[3] = ()
    cache.invalidate((2, 0))
    assert getattr(cache, name)
    cache.invalidate((3, 0))
    assert not getattr(cache, name)
