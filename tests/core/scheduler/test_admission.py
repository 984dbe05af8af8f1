"""The example of `docs/internals/scheduling-cycle.md`."""

import pytest

from raftalloc.core.model.commands import HIGH, LOW
from raftalloc.core.model.events import Granted, Promised
from tests.core.support.commands import allocate, provider
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness


@pytest.mark.parametrize(("duration_ms", "starts"), [(10 * MINUTE, True), (HOUR, False)])
def test_report_overtakes_the_migration_only_if_it_ends_before_the_plan(duration_ms, starts):
    harness = Harness(
        provider("db", db_connections=4),
        allocate("first", db_connections=2, duration_ms=MINUTE),
        allocate("second", db_connections=2, duration_ms=31 * MINUTE),
        allocate("migration", db_connections=4, priority=HIGH, wait_ms=DAY),
        allocate("report", db_connections=1, priority=LOW, wait_ms=DAY, duration_ms=duration_ms),
        now_ms=10 * HOUR - MINUTE,
    )
    harness.advance_to(10 * HOUR)
    assert harness.values(Promised, "start_ms") == [10 * HOUR + 30 * MINUTE]
    assert ("report" in harness.values(Granted, "agent_id")) is starts
