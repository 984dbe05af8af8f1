"""What the audit knows of victims: who may be one, and when it is told."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.model import commands

if TYPE_CHECKING:
    from raftalloc.core.model.events import Preempting
    from tests.core.oracle.reference import World
    from tests.core.oracle.rejections import Truth


def preempts_rightly(world: World, event: Preempting, truth: Truth) -> None:
    """Only strictly lower priority, or who borrows; long enough there, not protected, and told in time."""
    live = world.live[event.allocation_id]
    if event.preemptor < 0:
        return world.ends_for_a_budget(event, world.queue.grace_ms)
    if not event.preemptor:
        assert world.queue.reclaim != commands.NO_RECLAIM
        assert event.quota in world.chain(live.grant.agent_type)
        assert not live.grant.protected
        assert not live.preempt_ms
        return None
    waits, settings = world.waiting[event.preemptor], world.queue
    if event.quota:
        assert settings.reclaim != commands.NO_RECLAIM
    else:
        assert settings.preemption == commands.LOWER_PRIORITY
        assert live.grant.priority < waits.queued.priority
    assert not live.grant.protected
    assert not live.preemptor
    assert not live.grant.reservation_id
    assert live.since_ms + settings.min_run_ms <= world.now_ms
    assert event.deadline_ms == world.now_ms + settings.grace_ms
    hour = world.now_ms // 3_600_000
    of_hour = [
        t for t, at in world.preempted if (t, at // 3_600_000) == (live.grant.agent_type, hour)
    ]
    assert not settings.per_hour or len(of_hour) < settings.per_hour
    assert not truth.fits(waits.queued), "preempted for what fits without"
    return None
