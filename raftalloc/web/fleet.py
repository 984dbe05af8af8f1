"""The fleet and replica queries, which combine several calls."""

import asyncio
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import fleet_pb2
from raftalloc.errors import OutcomeUnknown, Unauthenticated, Unavailable
from raftalloc.web.arguments import parse_message

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1 import admin_pb2
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

Totals = dict[tuple[str, str], Counter[str]]

PAGE_SIZE: Final = 10_000
STATUS_SECONDS: Final = 1.5
"""Two such waits and the interval between two checks must fit in five seconds."""
ABSENT: Final = -1
_STATES: Final = {
    number: name.removeprefix("STATE_") for name, number in fleet_pb2.Node.State.items()
}


async def summarize_nodes(client: Client, arguments: Arguments) -> dict[str, Any]:
    """Return all nodes as columns. `load` has the percentage taken of each kind, or `ABSENT`.

    `totals` has the amounts of each pool and kind, and `gpus` the devices of each pool and model.
    `out_of_service` counts the cordoned or withheld GPUs of each node that has any.
    """
    request = parse_message(arguments, fleet_pb2.ListNodesRequest)
    request.in_columns = True
    request.page_size = PAGE_SIZE
    summary: dict[str, list[Any]] = {"id": [], "pool": [], "state": [], "allocations": []}
    loads: dict[str, list[int]] = {}
    reserved: set[str] = set()
    closed: dict[str, int] = {}
    totals: Totals = defaultdict(Counter)
    gpus: list[fleet_pb2.GpuTotal] = []
    while True:
        response = await client.fleet.list_nodes(request)
        columns = response.columns
        first = len(summary["id"])
        rows = [row for row, is_provider in enumerate(columns.provider) if not is_provider]
        for name, values in (
            ("id", list(columns.node_id)),
            ("pool", list(columns.pool)),
            ("state", [_STATES.get(state, "") for state in columns.state]),
            ("allocations", list(columns.allocations_count)),
        ):
            summary[name] += [values[row] for row in rows]
        gpus += columns.gpus
        counts = enumerate(columns.out_of_service_count)
        closed.update((columns.node_id[row], count) for row, count in counts if count)
        places = list(columns.pool), list(columns.state), list(columns.provider)
        for kind in columns.kinds:
            amounts = list(kind.capacity), list(kind.used), list(kind.reserved)
            unusable = list(kind.out_of_service) or [0] * len(kind.capacity)
            _add_totals(totals, kind.kind, zip(*places, *amounts, unusable, strict=True))
            percents = list(map(_percent_taken, *amounts))
            loads.setdefault(kind.kind, [ABSENT] * first).extend(percents[row] for row in rows)
            reserved.update(columns.node_id[row] for row, held in enumerate(kind.reserved) if held)
        for load in loads.values():
            load += [ABSENT] * (len(summary["id"]) - len(load))
        if not response.next_page_after:
            offered = {kind: load for kind, load in loads.items() if max(load, default=ABSENT) >= 0}
            pools = [{"pool": pool, "kind": kind, **each} for (pool, kind), each in totals.items()]
            return {
                **summary,
                "load": offered,
                "reserved": sorted(reserved),
                "out_of_service": [{"id": name, "count": count} for name, count in closed.items()],
                "totals": pools,
                "gpus": gpus,
            }
        request.page_after = response.next_page_after
        if request.at_time_ms:  # Pin later pages to the same log index.
            request.at_index = response.index
            request.at_time_ms = 0


def _add_totals(totals: Totals, kind: str, nodes: Iterable[tuple[Any, ...]]) -> None:
    for (pool, state, is_provider, capacity, *taken), count in Counter(nodes).items():
        if capacity and not is_provider:
            is_ready = state == fleet_pb2.Node.STATE_READY
            totals[pool, kind]["capacity"] += count * capacity
            totals[pool, kind]["free"] += count * is_ready * max(capacity - sum(taken), 0)


def _percent_taken(capacity: int, used: int, reserved: int) -> int:
    """Round so that 0 means empty and 100 means full."""
    taken = used + reserved
    if not capacity:
        return 100 if taken else ABSENT
    return max(taken * 100 // capacity, 1) if taken else 0


async def read_status(
    client: Client, address: str = "", timeout: float | None = None
) -> admin_pb2.StatusResponse:
    """Return a replica's status. Raises `Unauthenticated`, which ends a session, only if the cluster does."""
    try:
        return await client.admin.status(endpoint=address, timeout=timeout)
    except Unauthenticated as error:
        # A replica checks this call against its own state, which may lack a new token.
        await client.access.who_am_i(timeout=timeout)
        raise Unavailable(str(error)) from error


async def check_replicas(client: Client, _arguments: Arguments) -> list[dict[str, object]]:
    """Return each member with its own status, which is None if it does not respond."""

    async def try_status(address: str) -> admin_pb2.StatusResponse | None:
        try:
            return await read_status(client, address, STATUS_SECONDS)
        except Unavailable, OutcomeUnknown:
            return None

    async def fetch_statuses(addresses: list[str]) -> dict[str, admin_pb2.StatusResponse | None]:
        return dict(zip(addresses, await asyncio.gather(*map(try_status, addresses)), strict=True))

    addresses = list(dict.fromkeys(filter(None, (*client.addresses, client.leader))))
    statuses = [each for each in (await fetch_statuses(addresses)).values() if each]
    if not statuses:
        raise Unavailable(f"no replica responds at {', '.join(addresses)}")
    by_id = {status.replica_id: status for status in statuses}
    members = max(statuses, key=lambda status: status.applied_index).replicas
    others = await fetch_statuses(
        [
            member.address
            for member in members
            if member.replica_id not in by_id and member.address not in addresses
        ]
    )
    return [
        {"member": member, "status": by_id.get(member.replica_id) or others.get(member.address)}
        for member in members
    ]


async def find_history_start(client: Client, _arguments: Arguments) -> dict[str, int]:
    """Return the time from which past states are available, or 0 if there are no events."""
    return {"start_ms": (await read_status(client)).history_from_ms}
