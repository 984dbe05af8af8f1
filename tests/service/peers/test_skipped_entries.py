"""Which entries are skipped, and when an entry is tried again that stopped this replica before."""

from __future__ import annotations

import pytest

from raftalloc.errors import DataDirectoryError
from raftalloc.service.peers.skipped_entries import HOLD_SECONDS, SKIPS_MAX, SkipCoordinator


class StillClock:
    seconds = 0.0

    def monotonic(self) -> float:
        return self.seconds

    def wall_ms(self) -> int:
        return 1000


class Log:
    """A Raft log up to index 10."""

    members = ("n1", "n2", "n3")
    first_index = 1

    def __init__(self) -> None:
        self.skips: dict[int, str] = {}

    def learn_skip(self, index: int, at_ms: int, reason: str) -> bool:
        if index <= 10:
            self.skips[index] = reason
        return index <= 10


def made(stopped_at: int = 0) -> tuple[SkipCoordinator, Log, StillClock]:
    clock, log = StillClock(), Log()
    skips = SkipCoordinator(clock=clock, stopped_at=stopped_at)  # type: ignore[arg-type]  # it asks for no more
    skips.attach(log)
    return skips, log, clock


def test_what_one_of_three_skips_is_not_learnt_and_what_two_skip_is():
    skips, log, _ = made()
    skips.receive("n2", {7: "bug"})
    assert log.skips == {}
    assert skips.peers_skipping(7) == ["n2"]
    skips.receive("n3", {7: "the bug"})
    assert log.skips == {7: "as n2: bug"}
    assert skips.local_marks() == log.skips


def test_what_a_majority_skips_is_learnt_once_the_entry_is_there():
    skips, log, _ = made()
    for name in ("n2", "n3"):
        skips.receive(name, {11: "bug"})
    assert log.skips == {}
    log.learn_skip = lambda index, at_ms, reason: log.skips.update({index: reason}) or True  # type: ignore[method-assign]
    skips.adopt_majority_marks()
    assert 11 in log.skips


def test_an_entry_that_stopped_this_replica_waits_for_the_others_word_but_not_for_ever():
    skips, _, clock = made(stopped_at=7)
    assert skips.may_apply(6)
    assert not skips.may_apply(7)
    clock.seconds += HOLD_SECONDS - 0.1
    assert not skips.may_apply(7)
    clock.seconds += 0.2
    assert skips.may_apply(7)


def test_it_waits_no_longer_than_until_a_majority_has_spoken():
    skips, _, _ = made(stopped_at=7)
    assert not skips.may_apply(7)
    skips.receive("n2", {7: "bug"})
    assert not skips.may_apply(7)
    skips.receive("n3", {7: "bug"})
    assert skips.may_apply(7)


def test_an_entry_that_is_skipped_here_alone_is_passed_over_only_with_a_majority():
    """Else this replica would go on from a state that the others, who only vote, may come to contradict."""
    skips, log, _ = made()
    log.skips[7] = "bug"
    assert skips.may_apply(6)
    assert not skips.may_apply(7)
    skips.receive("n2", {8: "another"})
    assert not skips.may_apply(7)
    skips.receive("n2", {7: "bug"})
    assert skips.may_apply(7)


def test_an_entry_that_a_majority_has_applied_cannot_be_skipped_any_more():
    skips, log, _ = made()
    log.skips[7] = "bug"
    skips.receive("n2", {}, range(1, 8))
    skips.receive("n3", {}, range(1, 7))
    assert not skips.may_apply(7)
    skips.receive("n3", {}, range(1, 9))
    with pytest.raises(DataDirectoryError, match=r"n2, n3 have already applied it.*replace"):
        skips.may_apply(7)


def test_who_has_forgotten_an_entry_may_have_skipped_it():
    skips, log, _ = made()
    log.skips[7] = "bug"
    for name in ("n2", "n3"):
        skips.receive(name, {}, range(8, 20))
    assert not skips.may_apply(7)


def test_who_skips_an_entry_has_not_applied_it_wherever_it_is():
    skips, log, _ = made()
    log.members = ("n1", "n2", "n3", "n4", "n5")  # type: ignore[assignment]
    log.skips[7] = "bug"
    skips.receive("n2", {7: "bug"}, range(1, 10))
    skips.receive("n3", {}, range(1, 10))
    skips.receive("n4", {}, range(1, 10))
    assert not skips.may_apply(7)
    skips.receive("n5", {7: "bug"}, range(1, 10))
    assert skips.may_apply(7)


def test_what_was_passed_over_before_needs_no_word_of_the_others_again():
    skips, log, _ = made()
    log.skips[7] = "bug"
    skips._applied_index = lambda: 7
    assert skips.may_apply(7)
    log.skips[8] = "bug"
    assert not skips.may_apply(8)


def test_alone_a_replica_is_its_own_majority():
    skips, log, _ = made()
    log.members = ("n1",)  # type: ignore[assignment]
    log.skips[7] = "bug"
    assert skips.may_apply(7)


def test_what_is_heard_is_bounded():
    skips, _, _ = made()
    for index in range(1000, 1000 + 10 * SKIPS_MAX):
        skips.receive("n2", {index: "x"})
    assert len(skips._peer_marks) <= SKIPS_MAX
