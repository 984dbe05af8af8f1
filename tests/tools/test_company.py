"""The company's history has a billing day of another length than 24 hours, whenever it ends."""

from itertools import pairwise

from raftalloc.values.zones import list_days
from tools.company.workload import DAY_MS
from tools.company.zones import choose_zones

JANUARY_2025_MS = 1_735_689_600_000


def test_every_period_has_a_day_that_is_shorter_or_longer():
    chosen = set()
    for day in range(366):
        from_ms = JANUARY_2025_MS + day * DAY_MS
        until_ms = from_ms + 43 * DAY_MS
        first, last = zones = choose_zones(from_ms, until_ms)
        chosen.add(zones)
        history = [(first, from_ms + 26 * DAY_MS + DAY_MS // 2), (last, 0)]
        starts = list_days(history, from_ms - DAY_MS, until_ms + 2 * DAY_MS)
        assert any(end - start != DAY_MS for start, end in pairwise(starts)), day
    assert {("Europe/Berlin", "Europe/Berlin"), ("Europe/London", "Europe/Berlin")} <= chosen
