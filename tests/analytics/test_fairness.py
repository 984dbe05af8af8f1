"""Dominant shares over time, and Jain's index of them."""

import pytest

from raftalloc.analytics.fairness import MILLION, DominantShares, jain_ppm
from raftalloc.core.model.events import EventRecord, Resized
from tests.analytics.sample_events import ended


def test_dominant_share_is_the_largest_time_averaged_share():
    shares = DominantShares()
    shares.advance(1_000)
    shares.seed(1, "a", (("cpu", 2_000), ("memory", 1_024)))
    shares.seed(2, "b", (("cpu", 1_000),))
    shares.add(2_000, [EventRecord(ended(1), 0)])
    shares.advance(3_000)
    capacity_ms = {"cpu": 4_000 * 2_000, "memory": 1_024 * 2_000}
    # a held all memory for half of the time, and half of the cpu; b a quarter of the cpu all the time.
    assert shares.dominant_ppm(capacity_ms) == {"a": MILLION // 2, "b": MILLION // 4}


def test_resize_changes_the_share_from_then_on():
    shares = DominantShares()
    shares.advance(1)
    shares.seed(1, "a", (("cpu", 1),))
    shares.add(11, [EventRecord(Resized(1, (("cpu", 3),), ("n",), (), "a", "", "n"), 0)])
    shares.advance(21)
    assert shares.dominant_ppm({"cpu": 80}) == {"a": MILLION // 2}


def test_duplicate_and_unknown_ends_are_ignored():
    shares = DominantShares()
    shares.advance(1)
    shares.add(1, [EventRecord(ended(7), 0)])
    shares.seed(1, "a", (("cpu", 1),))
    shares.add(1, [EventRecord(ended(1), 0)])
    shares.add(1, [EventRecord(ended(1), 0)])
    shares.advance(11)
    assert shares.dominant_ppm({"cpu": 10}) == {"a": 0}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ([5, 5, 5, 5], MILLION),
        ([1, 0, 0, 0], MILLION // 4),
        ([2, 1], 900_000),
        ([], MILLION),
        ([0, 0], MILLION),
    ],
)
def test_jains_index(given: list[int], expected: int):
    assert jain_ppm(given) == expected
