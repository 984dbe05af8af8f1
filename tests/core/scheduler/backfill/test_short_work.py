"""A short grant searches for a hold's start only if known ends could free the hold's provider."""

from unittest.mock import patch

import pytest

from raftalloc.core.model.commands import HIGH, LOW
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.scheduler.backfill import start_search
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness


@pytest.mark.parametrize(("duration_ms", "searches"), [(0, False), (HOUR, True)])
def test_short_grant_beside_a_hold_on_a_provider(duration_ms, searches):
    providers = provider("db", db_connections=2), provider("llm", api_quota=10)
    harness = Harness(node("a", cpu=8), *providers)
    harness.submit(allocate(db_connections=1, priority=LOW))
    harness.submit(allocate(db_connections=1, priority=LOW, duration_ms=duration_ms))
    harness.submit(allocate(db_connections=2, api_quota=1, priority=HIGH, wait_ms=DAY))
    short = allocate(cpu=1, api_quota=1, duration_ms=MINUTE)
    harness.submit(short)
    assert harness.last_events(Promised)
    with patch.object(start_search, "_Search", wraps=start_search._Search) as search:
        harness.submit(short)
    assert harness.last_events(Granted)
    assert search.called == searches
