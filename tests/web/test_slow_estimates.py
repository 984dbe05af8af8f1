"""Pages collect an estimate that outlasts one call, although they poll costly queries rarely."""

import asyncio
from unittest.mock import AsyncMock, Mock, patch

import pytest

from raftalloc.api.v1.allocator_pb2 import ExplainResponse
from raftalloc.api.v1.queue_pb2 import GetQueueResponse, ListQueueResponse
from raftalloc.web import queries
from raftalloc.web.cache import Fetched, QueryCache
from raftalloc.web.scheduling import estimate_pending, explain_pending
from raftalloc.web.sessions import Sessions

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


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("try_request", {"resources": {"cpu": "1"}, "agent_type": "crawl"}),
        ("explain", {"request_id": 7}),
        ("queue_estimates", {}),
    ],
)
def test_polling_slows_down_only_once_the_estimate_has_arrived(run, name, arguments):
    now = 0.0
    estimate = None

    async def explain(_request):
        nonlocal now
        now += 3 if estimate is NOT_READY else 0
        return ExplainResponse(estimate=estimate)

    async def list_queue(request):
        found = None if request.without_estimates else (await explain(request)).estimate
        return ListQueueResponse(rows=[{"request": {"estimate": found}}])

    account = Mock(cache=QueryCache())
    account.client.allocator.explain = explain
    account.client.queue.list_queue = list_queue

    async def poll(answer):
        nonlocal now, estimate
        now += 31
        estimate = answer
        return (await queries.run(account, name, arguments)).lifetime

    async def scenario():
        with patch.object(asyncio.get_running_loop(), "time", lambda: now):
            return [await poll(each) for each in (NOT_READY, RANGE, NOT_READY, NOT_READY, RANGE)]

    assert run(scenario())[2:] == [5, 5, 30]


def test_polling_slows_down_if_the_estimate_never_arrives(run):
    cache = QueryCache()
    fetch = AsyncMock(return_value=Fetched(b"", is_partial=True))

    async def poll(now):
        with patch.object(asyncio.get_running_loop(), "time", lambda: now):
            return (await cache.get("key", 5, fetch, seconds_max=30)).lifetime

    async def scenario():
        return [await poll(now) for now in (0, 115, 125, 160)]

    assert run(scenario()) == [5, 5, 30, 30]


@pytest.mark.parametrize(
    ("name", "open_pages", "lifetime"),
    [("shortages", 1, 4), ("shortages", 3, 12), ("shortages", 10, 40), ("queue_settings", 10, 4)],
)
def test_users_with_open_pages_share_the_time_of_a_costly_query(run, name, open_pages, lifetime):
    now = 0.0

    async def get_queue(_request):
        nonlocal now
        now += 0.02
        return GetQueueResponse()

    client = AsyncMock()
    client.__aenter__.return_value = client
    client.queue.get_queue = get_queue
    sessions = Sessions(lambda _token, stale: client)

    async def scenario():
        nonlocal now
        with patch.object(asyncio.get_running_loop(), "time", lambda: now):
            session_ids = [await sessions.sign_in_with_token(str(each)) for each in range(10)]
            accounts = [await sessions.find(each) for each in session_ids]
            for polling in accounts, accounts[:open_pages]:
                now += 60
                results = [await queries.run(each, name, {}) for each in polling]
            return results[-1].lifetime

    assert run(scenario()) == pytest.approx(lifetime)


@pytest.mark.parametrize(
    ("rows", "seconds", "pauses"), [(25, 0.01, 25), (25, 0.001, 0), (3, 0.01, 0)]
)
def test_only_a_full_page_of_slow_explanations_has_pauses(run, rows, seconds, pauses):
    now = 0.0

    async def explain(_request, timeout):
        nonlocal now
        now += seconds
        return ExplainResponse()

    client = AsyncMock()
    client.allocator.explain = explain
    client.queue.list_queue.return_value = ListQueueResponse(
        rows=[{"request": {"request_id": each}} for each in range(rows)]
    )

    async def scenario():
        clock = patch.object(asyncio.get_running_loop(), "time", lambda: now)
        with clock, patch("asyncio.sleep") as sleep:
            return len(await explain_pending(client, {})), sleep.await_count

    assert run(scenario()) == (rows, pauses)
