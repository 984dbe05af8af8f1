"""The reads that the page can poll. Most pass their arguments on to one RPC."""

import json
import math
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc.api.v1 import (
    access_pb2,
    allocator_pb2,
    analytics_pb2,
    events_pb2,
    fleet_pb2,
    pools_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    throttle_pb2,
    usage_pb2,
)
from raftalloc.errors import InvalidRequest, Overloaded, Unavailable
from raftalloc.web import cost, fleet, history, quota_editor, scheduling, tokens, workflows
from raftalloc.web.arguments import parse_message
from raftalloc.web.cache import Fetched
from raftalloc.web.encoding import encode

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from google.protobuf.message import Message

    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments
    from raftalloc.web.cache import Cached
    from raftalloc.web.sessions import Account

    Handler = Callable[[Client, Arguments], Awaitable[object]]

HEALTH_SECONDS: Final = 1.0
"""Never extended: a slow check has waited for a hung replica, which costs the cluster nothing."""
LIVE_SECONDS: Final = 2.0
DETAIL_SECONDS: Final = 5.0
REPORT_SECONDS: Final = 15.0
QUEUE_SECONDS_MAX: Final = 30.0
"""Older causes and estimates would miss most rows of a moving queue."""


class Query(NamedTuple):
    """A read, and the shortest and longest time between two runs of it.

    It also runs when the result of the cheaper query `follows` changes.
    """

    handler: Handler
    seconds: float = LIVE_SECONDS
    seconds_max: float = math.inf
    follows: str = ""


def rpc(
    method: Callable[[Client], Callable[[Any], Awaitable[object]]], request_type: type[Message]
) -> Handler:
    """Return a handler whose arguments are the fields of an RPC's request."""
    return lambda client, arguments: method(client)(parse_message(arguments, request_type))


def _report(
    method: Callable[[Client], Callable[[Any], Awaitable[object]]], request_type: type[Message]
) -> Query:
    call = rpc(method, request_type)
    return Query(
        lambda client, arguments: call(client, history.resolve_start(arguments, "from_ms")),
        REPORT_SECONDS,
    )


_QUERIES: Final = {
    "identity": Query(
        rpc(lambda c: c.access.who_am_i, access_pb2.WhoAmIRequest), LIVE_SECONDS, LIVE_SECONDS
    ),
    "can_i": Query(rpc(lambda c: c.access.can_i, access_pb2.CanIRequest), REPORT_SECONDS),
    "replicas": Query(fleet.check_replicas, HEALTH_SECONDS, HEALTH_SECONDS),
    "history_start": Query(fleet.find_history_start, 60.0),
    "utilization": Query(rpc(lambda c: c.usage.utilization, usage_pb2.UtilizationRequest)),
    "fleet": Query(fleet.summarize_nodes),
    "nodes": Query(rpc(lambda c: c.fleet.list_nodes, fleet_pb2.ListNodesRequest)),
    "pools": Query(rpc(lambda c: c.pools.list_pools, pools_pb2.ListPoolsRequest), DETAIL_SECONDS),
    "queue": Query(scheduling.list_pending),
    "queue_ids": Query(scheduling.list_pending_ids, QUEUE_SECONDS_MAX, QUEUE_SECONDS_MAX),
    "queue_estimates": Query(scheduling.estimate_pending, DETAIL_SECONDS, follows="queue_ids"),
    "queue_reasons": Query(scheduling.explain_pending, DETAIL_SECONDS, QUEUE_SECONDS_MAX),
    "queue_settings": Query(rpc(lambda c: c.queue.get_queue, queue_pb2.GetQueueRequest)),
    "shortages": Query(
        rpc(lambda c: c.queue.get_queue, queue_pb2.GetQueueRequest), LIVE_SECONDS, 60.0
    ),
    "try_defaults": Query(scheduling.find_try_defaults, REPORT_SECONDS),
    "try_request": Query(scheduling.try_request, DETAIL_SECONDS, QUEUE_SECONDS_MAX),
    "allocations": Query(rpc(lambda c: c.allocator.list, allocator_pb2.ListRequest)),
    "allocation": Query(rpc(lambda c: c.allocator.get, allocator_pb2.GetRequest)),
    "events": Query(rpc(lambda c: c.events.read, events_pb2.ReadRequest), DETAIL_SECONDS),
    "ended": Query(workflows.list_ended, REPORT_SECONDS),
    "workflows": Query(workflows.list_workflows, REPORT_SECONDS),
    "work": Query(workflows.describe_work, DETAIL_SECONDS),
    "workflow_calls": Query(workflows.describe_calls, DETAIL_SECONDS),
    "unstarted": Query(workflows.find_unstarted, REPORT_SECONDS),
    "tokens": Query(tokens.summarize_use, REPORT_SECONDS),
    "explain": Query(
        rpc(lambda c: c.allocator.explain, allocator_pb2.ExplainRequest),
        DETAIL_SECONDS,
        QUEUE_SECONDS_MAX,
    ),
    "quotas": Query(rpc(lambda c: c.quotas.list_quotas, quotas_pb2.ListQuotasRequest)),
    "quota": Query(quota_editor.describe_quota),
    "reservations": Query(
        rpc(lambda c: c.reservations.list, reservations_pb2.ListReservationsRequest)
    ),
    "limits": Query(rpc(lambda c: c.throttle.list_limits, throttle_pb2.ListLimitsRequest)),
    "trends": _report(lambda c: c.analytics.trends, analytics_pb2.TrendsRequest),
    "bottlenecks": _report(lambda c: c.analytics.bottlenecks, analytics_pb2.BottlenecksRequest),
    "efficiency": _report(lambda c: c.analytics.efficiency, analytics_pb2.EfficiencyRequest),
    "cost": Query(cost.read_cost, REPORT_SECONDS),
    "forecast": Query(rpc(lambda c: c.analytics.forecast, analytics_pb2.ForecastRequest), 60.0),
    "audit": Query(history.read_audit, DETAIL_SECONDS),
}


async def run_for_page(account: Account, name: str, arguments: Arguments) -> Cached:
    """Return the result of `run`. An older one needs credentials that the cluster still accepts."""
    result = await run(account, name, arguments)
    if result.age > LIVE_SECONDS:
        # Every page polls this query, so it is rarely a call of its own.
        with suppress(Unavailable):
            await run(account, "identity", {})
    return result


async def run(account: Account, name: str, arguments: Arguments) -> Cached:
    """Return `{"data": ..., "stale": ...}` from the account's cache or from the cluster.

    Without a quorum, any replica answers from its own state, and `stale` is true.
    """
    if name not in _QUERIES:
        raise InvalidRequest("query", f"{name!r:.40} is not known", "reload the page")
    query = _QUERIES[name]

    async def fetch() -> Fetched:
        try:
            data, stale = await query.handler(account.client, dict(arguments)), False
        except Overloaded:
            raise
        except Unavailable:
            data = await query.handler(account.stale_client, dict(arguments))
            stale = True
        return Fetched(
            encode({"data": data, "stale": stale}), stale, scheduling.awaits_estimate(data)
        )

    key = (name, json.dumps(arguments, sort_keys=True))
    if not query.follows:
        return await account.cache.get(key, query.seconds, fetch, query.seconds_max)
    version = await run(account, query.follows, arguments)
    result = await account.cache.get(key, query.seconds, fetch, query.seconds_max, version.body)
    return replace(result, lifetime=min(result.lifetime, version.lifetime))
