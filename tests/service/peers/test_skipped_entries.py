"""Replicas agree on skipped entries, and wait for gossip before retrying a failed one."""

import pytest

from raftalloc.errors import DataDirectoryError
from raftalloc.service.peers.skipped_entries import HOLD_SECONDS, SKIPS_MAX, SkipCoordinator


class ManualClock:
    seconds = 0.0

    def monotonic(self) -> float:
        return self.seconds

    def wall_ms(self) -> int:
        return 1000


class FakeLog:
    """A Raft log up to index 10."""

    members = ("n1", "n2", "n3")
    first_index = 1

    def __init__(self) -> None:
        self.skips: dict[int, str] = {}

    def learn_skip(self, index: int, at_ms: int, reason: str) -> bool:
        if index <= 10:
            self.skips[index] = reason
        return index <= 10


def create_coordinator(stopped_at: int = 0) -> tuple[SkipCoordinator, FakeLog, ManualClock]:
    clock, log = ManualClock(), FakeLog()
    skips = SkipCoordinator(clock=clock, stopped_at=stopped_at)
    skips.attach(log)
    return skips, log, clock


def test_mark_is_adopted_only_from_a_majority():
    skips, log, _ = create_coordinator()
    skips.receive("n2", {7: "bug"})
    assert log.skips == {}
    assert skips.peers_skipping(7) == ["n2"]
    skips.receive("n3", {7: "the bug"})
    assert log.skips == {7: "as n2: bug"}
    assert skips.local_marks() == log.skips


def test_majority_mark_is_adopted_once_the_entry_arrives():
    skips, log, _ = create_coordinator()
    for name in ("n2", "n3"):
        skips.receive(name, {11: "bug"})
    assert log.skips == {}
    log.learn_skip = lambda index, at_ms, reason: log.skips.update({index: reason}) or True
    skips.adopt_majority_marks()
    assert 11 in log.skips


def test_failed_entry_is_retried_after_a_bounded_wait():
    skips, _, clock = create_coordinator(stopped_at=7)
    assert skips.may_apply(6)
    assert not skips.may_apply(7)
    clock.seconds += HOLD_SECONDS - 0.1
    assert not skips.may_apply(7)
    clock.seconds += 0.2
    assert skips.may_apply(7)


def test_wait_ends_when_a_majority_has_marked_the_entry():
    skips, _, _ = create_coordinator(stopped_at=7)
    assert not skips.may_apply(7)
    skips.receive("n2", {7: "bug"})
    assert not skips.may_apply(7)
    skips.receive("n3", {7: "bug"})
    assert skips.may_apply(7)


def test_local_mark_takes_effect_only_with_a_majority():
    """Otherwise this replica could serve a state that the others later contradict."""
    skips, log, _ = create_coordinator()
    log.skips[7] = "bug"
    assert skips.may_apply(6)
    assert not skips.may_apply(7)
    skips.receive("n2", {8: "another"})
    assert not skips.may_apply(7)
    skips.receive("n2", {7: "bug"})
    assert skips.may_apply(7)


def test_an_entry_that_a_majority_has_applied_cannot_be_skipped_any_more():
    skips, log, _ = create_coordinator()
    log.skips[7] = "bug"
    skips.receive("n2", {}, range(1, 8))
    skips.receive("n3", {}, range(1, 7))
    assert not skips.may_apply(7)
    skips.receive("n3", {}, range(1, 9))
    with pytest.raises(DataDirectoryError, match=r"n2, n3 have already applied it.*replace"):
        skips.may_apply(7)


def test_peer_that_compacted_an_entry_does_not_count_as_having_applied_it():
    skips, log, _ = create_coordinator()
    log.skips[7] = "bug"
    for name in ("n2", "n3"):
        skips.receive(name, {}, range(8, 20))
    assert not skips.may_apply(7)


def test_peer_that_marked_an_entry_does_not_count_as_having_applied_it():
    skips, log, _ = create_coordinator()
    log.members = ("n1", "n2", "n3", "n4", "n5")
    log.skips[7] = "bug"
    skips.receive("n2", {7: "bug"}, range(1, 10))
    skips.receive("n3", {}, range(1, 10))
    skips.receive("n4", {}, range(1, 10))
    assert not skips.may_apply(7)
    skips.receive("n5", {7: "bug"}, range(1, 10))
    assert skips.may_apply(7)


def test_already_skipped_entry_needs_no_new_majority():
    skips, log, _ = create_coordinator()
    log.skips[7] = "bug"
    skips._applied_index = lambda: 7
    assert skips.may_apply(7)
    log.skips[8] = "bug"
    assert not skips.may_apply(8)


def test_single_replica_is_its_own_majority():
    skips, log, _ = create_coordinator()
    log.members = ("n1",)
    log.skips[7] = "bug"
    assert skips.may_apply(7)


def test_stored_peer_marks_are_bounded():
    skips, _, _ = create_coordinator()
    for index in range(1000, 1000 + 10 * SKIPS_MAX):
        skips.receive("n2", {index: "x"})
    assert len(skips._peer_marks) <= SKIPS_MAX
