"""The state follows live work: with a steady load, no container keeps growing.

The count is generic, so a new table is covered as soon as `SteadyWork` uses its feature. A table that
fails here needs a way to shrink, and a line in the docstring of `raftalloc.core.state`.
"""

import msgpack
import pytest

from raftalloc.core.codec.entries import encode_state
from raftalloc.core.model.rules import RULES_3
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.ageing import SteadyWork, count_containers
from tests.core.support.harness import HOUR

GROWTH_MAX = 1.25
SLACK = 40
"""Entries by which a small container may vary. One leaked entry per round adds 120."""
ROUND_MS = 4 * HOUR
BOUNDED_CACHE = "state.fleet._constraint_masks"
"""Emptied only at 512 entries, more than this run makes, since a mask is costly to compute again."""


def measure(state):
    sizes = count_containers(state)
    del sizes[BOUNDED_CACHE], sizes[f"{BOUNDED_CACHE}[]"]
    _, strings, sections = msgpack.unpackb(encode_state(state), strict_map_key=False)
    del sections["ended"]  # A ring of fixed size, which this short run does not fill.
    sizes["snapshot"] = len(msgpack.packb([strings, sections]))
    return sizes


def find_growth(rules):
    """Return the sizes on days 10 and 30 of the containers that grew in between."""
    cluster = SteadyWork(rules)
    cluster.run_until(10, ROUND_MS)
    before = measure(cluster.state)
    cluster.run_until(30, ROUND_MS)
    after = measure(cluster.state)
    return {
        path: (before[path], size)
        for path, size in after.items()
        if size > GROWTH_MAX * before[path] + SLACK
    }


@pytest.mark.slow
def test_no_container_grows_during_a_month_of_unique_names():
    assert find_growth(RULES_VERSION) == {}


@pytest.mark.heavy
def test_the_count_detects_the_growth_under_rules_3():
    grown = find_growth(RULES_3)
    assert "state.quotas.names" in grown
    assert "state.meters.retired" in grown
    assert "snapshot" in grown
