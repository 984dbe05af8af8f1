"""A snapshot is given away once a majority was seen to have the same state, and not before."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.service.peers.divergence import (
    CHAIN,
    CHECKPOINT_LEAD_SECONDS,
    CONTENT,
    VERIFY_TIMEOUT_SECONDS,
    SnapshotVerifier,
)
from tests.service.peers.test_divergence import Watched, told
from tests.service.support.fakes import entry_of, node

if TYPE_CHECKING:
    from tests.service.peers.test_divergence import Make, Told

__all__ = ["told"]


def vouching_of(member: Watched, *others: str) -> SnapshotVerifier:
    member.digests.voters = lambda: others
    return SnapshotVerifier(
        detector=member.digests, engine=member.replica.engine, clock=member.clock
    )  # type: ignore[arg-type]  # it is only asked for the time


def go_on(index: int, at_ms: int, *members: Watched) -> None:
    for member in members:
        member.replica.engine.apply(index, entry_of(node(f"n{index}"), at_ms=at_ms))


def tell(sender: Watched, name: str, *receivers: Watched) -> None:
    for receiver in receivers:
        receiver.gossip.receive(name, sender.gossip.build_message())


def test_alone_nobody_else_need_be_asked(told: Told):
    async def story(make: Make) -> None:
        one = await make(1)
        assert vouching_of(one).can_send(7)

    told(story)


def test_a_snapshot_is_vouched_for_once_a_majority_has_the_same_behind_it(told: Told):
    """No checkpoint is near: the leader names a second, and all take their digests at its first entry."""

    async def story(make: Make) -> None:
        leader, other = await make(3), await make(3)
        vouching = vouching_of(leader, "n2", "n3")
        go_on(1, 1_000_000, leader, other)
        assert not vouching.can_send(1)
        wanted = leader.digests.requested_second
        assert wanted == 1000 + CHECKPOINT_LEAD_SECONDS
        assert not vouching.is_tick_due(1_000_000)
        tell(leader, "n1", other)
        assert vouching.is_tick_due(wanted * 1000), "where nothing is asked for, a tick is"
        go_on(2, wanted * 1000, leader, other)
        assert not vouching.is_tick_due(wanted * 1000)
        assert {(2, CHAIN), (2, CONTENT)} <= {each[:2] for each in other.digests.recent_digests()}
        assert not vouching.can_send(1), "nobody has spoken yet"
        tell(other, "n2", leader)
        assert vouching.can_send(1)
        assert vouching.can_send(2)
        assert not vouching.can_send(3)
        assert leader.digests.divergence is None

    told(story)


def test_a_leader_with_a_bit_that_turned_over_gives_nothing_away_and_hears_that_it_errs(told: Told):
    async def story(make: Make) -> None:
        leader, *others = [await make(3) for _ in range(3)]
        vouching = vouching_of(leader, "n2", "n3")
        go_on(1, 1_000_000, leader, *others)
        leader.replica.engine.state.token ^= 1
        assert not vouching.can_send(1)
        tell(leader, "n1", *others)
        go_on(2, 1_000_000 + CHECKPOINT_LEAD_SECONDS * 1000, leader, *others)
        for number, other in enumerate(others, 2):
            tell(other, f"n{number}", leader)
            assert not vouching.can_send(1)
        assert [found.sort for found in leader.found] == ["content"]
        leader.wait(VERIFY_TIMEOUT_SECONDS + 1)
        assert not vouching.can_send(1)

    told(story)


def test_where_nobody_speaks_it_goes_on_after_a_while_but_not_in_doubt(told: Told):
    async def story(make: Make) -> None:
        leader, other = await make(3), await make(3)
        vouching = vouching_of(leader, "n2", "n3")
        go_on(1, 1_000_000, leader, other)
        seconds = 0.0
        while seconds <= VERIFY_TIMEOUT_SECONDS:
            assert not vouching.can_send(1)
            leader.clock.seconds += 1.0
            seconds += 1.0
        assert vouching.can_send(1)
        # Somebody says otherwise, and a third has not spoken: nobody can tell who errs.
        doubting = vouching_of(leader, "n2", "n3")
        leader.clock.seconds += 60.0
        assert not doubting.can_send(1)
        other.replica.engine.state.token ^= 1
        tell(leader, "n1", other)
        go_on(2, 1_000_000 + CHECKPOINT_LEAD_SECONDS * 1000, leader, other)
        tell(other, "n2", leader)
        assert leader.digests.is_disputed
        for _ in range(2 * int(VERIFY_TIMEOUT_SECONDS)):
            leader.clock.seconds += 1.0
            assert not doubting.can_send(1)

    told(story)


def test_who_asks_again_after_a_while_waits_anew(told: Told):
    async def story(make: Make) -> None:
        leader = await make(3)
        vouching = vouching_of(leader, "n2", "n3")
        go_on(1, 1_000_000, leader)
        assert not vouching.can_send(1)
        leader.clock.seconds += 2 * VERIFY_TIMEOUT_SECONDS
        assert not vouching.can_send(1), "it is another transfer"

    told(story)


def test_learners_vouch_for_nothing(told: Told):
    async def story(make: Make) -> None:
        leader, learner = await make(4), await make(4)
        vouching = vouching_of(leader, "n2", "n3")
        go_on(1, 1_000_000, leader, learner)
        assert not vouching.can_send(1)
        tell(leader, "n1", learner)
        go_on(2, 1_000_000 + CHECKPOINT_LEAD_SECONDS * 1000, leader, learner)
        tell(learner, "n4", leader)
        assert not vouching.can_send(1)
        tell(learner, "n3", leader)
        assert vouching.can_send(1)

    told(story)


def test_a_second_that_is_over_or_far_off_is_not_waited_for(told: Told):
    async def story(make: Make) -> None:
        one = await make(3)
        go_on(1, 1_000_000, one)
        for second in (-5, 0, 999, 1000, 10_000, 1 << 60):
            one.digests.schedule_checkpoint(second)
        assert not one.digests._scheduled_seconds

    told(story)
