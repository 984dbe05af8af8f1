"""The Queue page waits for an estimate that outlasts one call, because it caches the result."""

from unittest.mock import AsyncMock

import pytest

from raftalloc.api.v1.queue_pb2 import ListQueueResponse
from raftalloc.web.scheduling import estimate_pending

NOT_READY = {"unknown": "NOT_READY"}
RANGE = {"likely": {"median_ms": 9_000}}


def estimate_from(run, *estimates):
    """Return the page's estimate, if successive listings have these."""
    client = AsyncMock()
    client.queue.list_queue.side_effect = [
        ListQueueResponse(rows=[{"request": {"estimate": estimate}}]) for estimate in estimates
    ]
    return run(estimate_pending(client, {})).rows[0].request.estimate


@pytest.mark.parametrize("unfinished", [NOT_READY, {"likely": NOT_READY}])
def test_page_waits_for_a_slow_forecast_or_range(run, unfinished):
    assert estimate_from(run, unfinished, unfinished, RANGE).likely.median_ms == 9_000


def test_page_shows_a_forecast_without_waiting_for_its_range(run):
    assert estimate_from(run, {"start_ms": 5_000, "likely": NOT_READY}, RANGE).start_ms == 5_000
