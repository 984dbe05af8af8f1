"""A replica starts its full garbage collections itself, as announced work."""

import asyncio
import gc
from unittest import mock

import pytest

from raftalloc.server import main


@pytest.mark.parametrize(("growths", "collections"), [([1, 1.9], 0), ([1, 2, 1, 2.5], 2)])
def test_a_doubled_heap_is_collected(run, growths, collections):
    running = mock.AsyncMock()
    clock = mock.AsyncMock()
    clock.sleep.side_effect = [None] * len(growths) + [asyncio.CancelledError]

    async def scenario():
        with pytest.raises(asyncio.CancelledError):
            await main._free_memory(running, iter(growths).__next__, clock)

    run(scenario())
    assert running.run_blocking.await_args_list == [mock.call(gc.collect)] * collections
