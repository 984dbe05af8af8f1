"""The lease of a migration's replacement, on a virtual clock."""

import asyncio
from types import SimpleNamespace

import pytest

from raftalloc.api.v1.allocator_pb2 import GetResponse, RenewResponse
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.client.handles.keepalive import KeepAlive, renewal_interval
from raftalloc.client.handles.tracking import LEASE_UNCONFIRMED, AllocationTracker
from tools.simulation.loop import new_loop

LEASE_S = 6
ORIGINAL = Allocation(id=1, state=Allocation.STATE_LIVE, lease_ttl_ms=1000 * LEASE_S)
MIGRATING = Allocation(id=1, state=Allocation.STATE_MIGRATING, replacement_id=2)
REPLACEMENT = Allocation(id=2, state=Allocation.STATE_LIVE, lease_ttl_ms=1000 * LEASE_S)


@pytest.mark.parametrize("reply_delay_s", [0, 3, 5.5])
def test_replacement_is_unconfirmed_one_lease_after_the_last_renewal_was_sent(reply_delay_s):
    answers = [RenewResponse(allocation=MIGRATING)]

    async def renew(_request, _timeout):
        """Announce the migration, and then answer no more."""
        if not answers:
            await asyncio.Event().wait()
        await asyncio.sleep(reply_delay_s)
        return answers.pop()

    async def get(_request):
        return GetResponse(allocation=REPLACEMENT)

    async def track():
        keep_alive = KeepAlive(renew)
        tracker = AllocationTracker(
            SimpleNamespace(allocator=SimpleNamespace(get=get)),
            keep_alive,
            card_reader=None,
            message=ORIGINAL,
            on_update=lambda: None,
            on_move=lambda move: keep_alive.stop(move.old_id),
            on_loss=pytest.fail,
        )
        tracker.start_renewing()
        await asyncio.sleep(renewal_interval(LEASE_S) + LEASE_S + 0.1)
        await keep_alive.close()
        return tracker

    tracker = new_loop().run(track())
    assert tracker.message.id == REPLACEMENT.id
    assert getattr(tracker.unconfirmed, "code", None) == LEASE_UNCONFIRMED
