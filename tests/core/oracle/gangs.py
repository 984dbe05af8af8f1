"""All members of a gang start together, or none does."""

from __future__ import annotations

from collections import Counter

from raftalloc.core.machine import ApplyResult
from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import Entry
from tests.core.oracle.reference import World


def gangs_are_whole(world: World, entry: Entry, applied: ApplyResult) -> None:
    """After an entry: of what it granted, and of what waits."""
    grants = [
        (one.event, one.cause) for one in applied.events if isinstance(one.event, events.Granted)
    ]
    started = Counter(grant.request_id for grant, _ in grants)
    for grant, cause in grants:
        if grant.reservation_id == 0:
            size = gang_size(entry, grant, cause)
            assert size in (0, started[grant.request_id]), "a gang started in part"
    for request_id, waits in world.waiting.items():
        assert not (waits.queued.gang and waits.started), f"gang {request_id} started in part"


def gang_size(entry: Entry, grant: events.Granted, cause: int) -> int:
    """Members of the gang that a grant belongs to; 0: of none."""
    command = entry.envelopes[cause].command if cause >= 0 else None
    if isinstance(command, commands.Allocate) and not grant.waited_ms and command.gang:
        return command.count
    return 0
