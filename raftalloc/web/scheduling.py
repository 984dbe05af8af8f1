"""The queries about pending and hypothetical requests."""

import asyncio
import re
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import access_pb2, allocator_pb2, queue_pb2
from raftalloc.client.model.placement import Terms
from raftalloc.client.model.requests import ResourceRequest
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.errors import InvalidRequest, Rejected, Unavailable
from raftalloc.values.selectors import separate_conditions
from raftalloc.web.arguments import parse_message, take_duration, take_text, take_texts

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

ROWS: Final = 25
ESTIMATE_CALLS_MAX: Final = 6
EXPLAIN_SECONDS: Final = 2.0
SLOW_EXPLAIN_SECONDS: Final = 0.005
LARGE_FLEET: Final = 1_000
"""With this many nodes, an explanation takes the leader milliseconds, however soon it arrives."""
EXPLAIN_PAUSE_SECONDS: Final = 0.04
"""Separates a full page of slow explanations, or a write would wait behind one at each of its steps.

Such a page is refreshed rarely anyway. For a cheaper one, the pauses would count as its cost.
"""
SEARCH_PAGE_SIZE: Final = 1000
SEARCH_PAGES_MAX: Final = 10


async def list_pending(client: Client, arguments: Arguments) -> queue_pb2.ListQueueResponse:
    """Return a page of the queue, optionally only the requests that contain `search`.

    A search ends after 10,000 requests. `next_page_after` then continues it.
    """
    search = take_text(arguments, "search").casefold()
    request = parse_message(arguments, queue_pb2.ListQueueRequest)
    request.page_size = SEARCH_PAGE_SIZE if search else ROWS
    result = queue_pb2.ListQueueResponse()
    for _ in range(SEARCH_PAGES_MAX):
        page = await client.queue.list_queue(request)
        result.index = page.index
        result.assumptions[:] = page.assumptions
        result.next_page_after = request.page_after = page.next_page_after
        for row in page.rows:
            if _matches(row.request, search):
                if len(result.rows) == ROWS:
                    result.next_page_after = result.rows[-1].request.position
                    return result
                result.rows.append(row)
        if not (search and page.next_page_after):
            break
    return result


def _matches(request: types_pb2.Allocation, search: str) -> bool:
    texts = (str(request.id), request.agent_id, request.agent_type, request.workflow_id)
    return any(search in text.casefold() for text in (*texts, *request.resources))


async def list_pending_ids(client: Client, arguments: Arguments) -> list[int]:
    page = await list_pending(client, {**arguments, "without_estimates": True})
    return [row.request.id for row in page.rows]


async def estimate_pending(client: Client, arguments: Arguments) -> queue_pb2.ListQueueResponse:
    """Return `list_pending` with start estimates, asking again while a long forecast runs."""
    for _ in range(ESTIMATE_CALLS_MAX):
        page = await list_pending(client, dict(arguments))
        if not awaits_estimate(page):
            break
    return page


def awaits_estimate(response: object) -> bool:
    """Check whether a response has no start to show yet, but will once the cluster has computed it."""
    if isinstance(response, queue_pb2.ListQueueResponse) and response.rows:
        return all(_is_being_computed(row.request.estimate) for row in response.rows)
    return isinstance(response, allocator_pb2.ExplainResponse) and _is_being_computed(
        response.estimate
    )


def _is_being_computed(estimate: types_pb2.StartEstimate) -> bool:
    """Behind work without a duration, the forecast has no start, and only the slower range has one."""
    has_start = estimate.start_ms or estimate.likely.median_ms
    return not has_start and "NOT_READY" in (estimate.unknown, estimate.likely.unknown)


async def explain_pending(client: Client, arguments: Arguments) -> dict[int, object]:
    """Return the blockers for a page of `list_pending`, by request ID.

    This is a separate query, so that the queue appears at once and stays current.
    """
    page = await list_pending(client, {**arguments, "without_estimates": True})
    at_index = page.index if "at_time_ms" in arguments else 0
    # For a request that has just left the queue, Explain replays history, which can be slow.
    timeout = None if at_index else EXPLAIN_SECONDS
    clock = asyncio.get_running_loop().time
    should_pause = len(page.rows) == ROWS
    reasons: dict[int, object] = {}
    for row in page.rows:
        request = allocator_pb2.ExplainRequest(
            request_id=row.request.request_id,
            at_index=at_index,
            without_estimate=True,
            causes_only=True,
        )
        started = clock()
        try:
            explanation = await client.allocator.explain(request, timeout=timeout)
        except Rejected, Unavailable:
            continue
        if not explanation.HasField("decision"):
            reasons[row.request.request_id] = explanation
        is_slow = clock() - started > SLOW_EXPLAIN_SECONDS
        should_pause &= is_slow or explanation.nodes_count >= LARGE_FLEET
        if should_pause:
            await asyncio.sleep(EXPLAIN_PAUSE_SECONDS)
    return reasons


async def find_try_defaults(client: Client, arguments: Arguments) -> dict[str, str]:
    """Return a quota and a pool that the user may ask about. Either is empty if any will do."""
    identity = await client.access.who_am_i(parse_message(arguments, access_pb2.WhoAmIRequest))
    bindings = [grant.binding for grant in identity.grants if VIEW in grant.permissions]
    pool, quota = min(((each.pool, each.quota) for each in bindings), default=("", ""))
    return {"agent_type": quota, "pool": pool}


async def try_request(client: Client, arguments: Arguments) -> allocator_pb2.ExplainResponse:
    """Explain the request in the page's form, without submitting it."""
    resources = take_texts(arguments, "resources")
    count = take_text(arguments, "count").strip() or "1"
    if not re.fullmatch(r"[0-9]{1,9}", count):
        raise InvalidRequest("count", f"{count!r:.40} is not a whole number", "use 1 to 10000")
    constraints = separate_conditions(take_text(arguments, "constraints"))
    models = take_text(arguments, "gpu_models").split(",")
    agent_type = take_text(arguments, "agent_type")
    pool = take_text(arguments, "pool")
    if not agent_type:
        defaults = await find_try_defaults(client, {})
        agent_type = defaults["agent_type"]
        pool = pool or defaults["pool"]
    request = ResourceRequest(
        agent_id=take_text(arguments, "agent_id") or "web-ui",
        agent_type=agent_type,
        resources=resources,
        priority=take_text(arguments, "priority") or "medium",
        duration=take_duration(arguments, "duration") or 0,
        gpu_models=[model.strip() for model in models if model.strip()],
        constraints=[constraints] if constraints else [],
        count=int(count),
        gang=bool(take_text(arguments, "gang")),
        terms=Terms(pool=pool) if pool else None,
    ).to_message()
    question = parse_message(arguments, allocator_pb2.ExplainRequest)
    question.request.CopyFrom(request)
    return await client.allocator.explain(question)
