"""The timer heap, which discards stale entries lazily."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.model.commands import Cancel
from raftalloc.core.model.events import Withdrawn
from raftalloc.core.state.deadlines import Deadlines, TimerType
from tests.core.support.commands import allocate, node
from tests.core.support.harness import DAY, MINUTE, Harness

subjects = st.integers(1, 5)


@pytest.mark.slow
@given(st.lists(st.tuples(subjects, st.integers(0, 20)), max_size=60))
def test_first_is_the_earliest_current_deadline(changes):
    """Every change of a deadline is pushed; only the last of each subject counts."""
    current: dict[int | str, int] = {}
    heap = Deadlines(lambda _, subject: current.get(subject, 0))
    for subject, at_ms in changes:
        current[subject] = at_ms
        heap.push(at_ms, TimerType.WAIT, subject)
        due = sorted((t, TimerType.WAIT, s) for s, t in current.items() if t)
        assert heap.first() == (due[0] if due else None)


def test_ends_fire_before_starts_at_the_same_time():
    heap = Deadlines(lambda _sort, _subject: 7)
    for sort in (
        TimerType.WAIT,
        TimerType.RESERVATION_START,
        TimerType.DRAIN,
        TimerType.RESERVATION_END,
        TimerType.ALLOCATION,
    ):
        heap.push(7, sort, "n1" if sort == TimerType.DRAIN else 1)
    assert heap.first() == (7, TimerType.ALLOCATION, 1)
    heap.clear()
    assert heap.first() is None


def test_timers_of_finished_requests_do_not_pile_up_behind_a_valid_one():
    cluster = Harness(node("n1", cpu=1), allocate(cpu=1), replicas=None)
    first = cluster.submit(allocate(cpu=1, wait_ms=MINUTE)).subject
    for _ in range(200):
        cluster.submit(Cancel(cluster.submit(allocate(cpu=1, wait_ms=DAY)).subject, "a"))
    assert len(cluster.state.deadlines._heap) < 100
    cluster.advance_to(2 * MINUTE)
    assert cluster.values(Withdrawn, "request_id")[-1] == first
