"""What the audit knows of victims that wait again."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.model import commands, events
from raftalloc.core.model.saved_request import NO_REQUEUE

if TYPE_CHECKING:
    from tests.core.oracle.reference import Live, World

OF_THE_GRANT = ("agent_id", "agent_type", "workflow_id", "principal", "priority", "protected")
KEPT = ("demand", "gpu_models", "constraints", "policy", "duration_ms", "terms")


def waits_again(world: World, event: events.Queued, live: Live, victim: int) -> None:
    """Right after its end, as it was first asked, from now on, and behind whom it was ended for."""
    grant, kept = live.grant, live.grant.again
    assert (event.again_of, event.behind) == (victim, max(0, live.preemptor))
    assert event.deadline_ms == world.now_ms + kept.wait_ms
    assert (event.count, event.gang, event.started, event.requeue) == (1, False, 0, True)
    for name in OF_THE_GRANT:
        assert getattr(event, name) == getattr(grant, name)
    for name in KEPT:
        assert getattr(event, name) == getattr(kept, name)


def keeps_its_request(
    event: events.Granted, asked: events.Queued | commands.Allocate, since_ms: int
) -> None:
    """What a victim would wait again with, where its request wants that."""
    kept = event.again
    if not asked.requeue:
        assert kept == NO_REQUEUE
        return
    wait_ms = asked.deadline_ms - since_ms if isinstance(asked, events.Queued) else asked.wait_ms
    assert kept.wait_ms == wait_ms
    for name in KEPT:
        assert getattr(kept, name) == getattr(asked, name)
