"""The search for members ends with its manager, even on a loop where `close` was not awaited."""

import asyncio
from unittest.mock import Mock

import pytest

from raftalloc.client.rpc import refresh
from raftalloc.client.rpc.routing import Router


@pytest.mark.parametrize("was_searching", [True, False])
def test_closed_client_dials_no_replica(run, monkeypatch, was_searching):
    monkeypatch.setattr(refresh, "PAUSE_S_MIN", 0)
    connect = Mock()
    router = Router(["a:1"], connect, lambda: 0)
    refresher = refresh.MemberRefresher(router, {})

    async def scenario():
        if was_searching:
            refresher.start()
        router.outages.is_client_closed = True
        refresher.start()
        await asyncio.sleep(0.01)

    run(scenario())
    connect.assert_not_called()
