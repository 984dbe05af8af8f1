"""Copy the cluster's cost report to the cost tables, by hour.

They advance like the usage tables, from a cursor of their own. A change to a past price moves that
cursor back, so that the tables keep agreeing with `raftalloc analyze cost`. Rows from before a restore
may be the only record of the usage that it lost, so they are marked as incomplete instead.
"""

import hashlib
import json
from collections import defaultdict
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.accounting.billing import BILLED_DIMENSIONS, TOKEN_DIMENSIONS
from raftalloc.integrations.postgres.usage import (
    HOUR_MS,
    Exported,
    Table,
    UsageWindow,
    load_exported,
    read_window,
    replace_rows,
    row_period,
)

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.integrations.export.availability import Document
    from raftalloc.integrations.postgres.database import Transaction
    from raftalloc.integrations.postgres.usage import Rows

_RESOURCES: Final = Table(
    "cost_resources",
    ("team", "agent_type", "pool", "kind", "node_class", "gpu_model"),
    ("allocated", "reserved"),
    True,
)
_API: Final = Table(
    "cost_api", ("team", "agent_type", "provider", "model", "kind"), ("api_billed",), False
)

Digests = dict[str, str]
"""A digest of the prices that take effect at each time."""


@dataclass(frozen=True, slots=True)
class CostWindow:
    """The next rows, and the prices that they follow.

    Attributes:
        outdated: The start and end of a period whose rows keep prices that have changed.
    """

    window: UsageWindow
    prices: Digests
    outdated: tuple[int, int] | None = None


async def load_cost_status(transaction: Transaction) -> tuple[Exported, Digests]:
    (status,) = await transaction.execute("SELECT * FROM export_cost_status")
    exported = await load_exported(transaction, status["final_ms"], (_RESOURCES, _API))
    return exported, status["price_digests"]


async def read_costs(
    client: Client, exported: Exported, known: Digests, timeout: float
) -> CostWindow:
    """Return the next window."""

    async def read_rows(from_ms: int, until_ms: int, step_ms: int) -> Rows:
        request = analytics_pb2.CostRequest(
            from_ms=from_ms, until_ms=until_ms, line_step_ms=step_ms
        )
        return _to_rows(await client.analytics.cost(request, timeout=timeout), from_ms, step_ms)

    prices = _digest((await client.analytics.get_prices(analytics_pb2.GetPricesRequest())).prices)
    outdated = None
    if changed := [int(at) for at in {*prices, *known} if prices.get(at) != known.get(at)]:
        restored_ms = (
            max(exported.gap_ends_ms, default=0) + HOUR_MS - 1 if exported.cursor_ms else 0
        )
        from_ms = max(min(changed), restored_ms) // HOUR_MS * HOUR_MS
        exported = replace(exported, cursor_ms=min(exported.cursor_ms, from_ms))
        if min(changed) < from_ms:
            outdated = min(changed), from_ms
    window = await read_window(client, exported, timeout, (_RESOURCES, _API), read_rows)
    return CostWindow(window, prices, outdated)


async def write_costs(transaction: Transaction, costs: CostWindow) -> None:
    if costs.outdated:
        for table in (_RESOURCES, _API):
            await transaction.execute(
                f"UPDATE {table.name} SET incomplete = true "
                "WHERE end_at > to_timestamp(%s / 1000.0) AND start_at < to_timestamp(%s / 1000.0)",
                *costs.outdated,
            )
    await replace_rows(transaction, costs.window)
    await transaction.execute(
        "UPDATE export_cost_status SET final_ms = %s, price_digests = %s::jsonb",
        costs.window.final_ms,
        json.dumps(costs.prices),
    )


def _digest(prices: analytics_pb2.PriceList) -> Digests:
    hashes: dict[int, Any] = defaultdict(hashlib.sha256)
    hashes[0].update(prices.currency.encode())
    for rates in (prices.rates, prices.token_rates):
        for rate in rates:
            hashes[rate.effective_ms].update(rate.SerializeToString())
    return {str(at_ms): each.hexdigest() for at_ms, each in hashes.items()}


def _to_rows(response: analytics_pb2.CostResponse, from_ms: int, step_ms: int) -> Rows:
    rows: dict[str, list[Document]] = {_RESOURCES.name: [], _API.name: []}
    for line in response.lines:
        row = row_period(line.start_ms, step_ms, from_ms, response.period.until_ms) | {
            "team": line.team,
            "quota": line.agent_type,
            "cost": round(line.cost, 12),
            "currency": response.currency,
            "incomplete": line.incomplete,
        }
        if line.provider:
            row |= {name: line.usage.get(name, 0) for name in BILLED_DIMENSIONS}
            row["tokens"] = sum(line.usage.get(name, 0) for name in TOKEN_DIMENSIONS)
            row["estimated_cost"] = round(line.estimated, 12)
            rows[_API.name].append(row | {"provider": line.provider, "model": line.model})
        else:
            row |= {name: getattr(line, name) for name in _RESOURCES.dimensions[2:]}
            rows[_RESOURCES.name].append(row | {"unit_hours": round(line.unit_hours, 12)})
    return rows
