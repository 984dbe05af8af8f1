"""The cluster behind `demo --ui`: pools, a quota tree, reservations, rate limits and prices."""

import asyncio
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc.api.v1 import analytics_pb2, fleet_pb2, ledger_pb2

if TYPE_CHECKING:
    from raftalloc.manager.managers import ResourceManager


class _Pool(NamedTuple):
    name: str
    prefix: str
    nodes: int
    capacity: dict[str, int]
    devices: tuple[str, ...] = ()


_POOLS: Final = (
    _Pool("general", "cpu", 120, {"cpu": 32, "memory": 128, "disk": 1000}),
    _Pool("highmem", "mem", 32, {"cpu": 32, "memory": 512, "disk": 2000}),
    _Pool("inference", "l4", 24, {"cpu": 32, "memory": 128, "disk": 1000}, ("L4",) * 4),
    _Pool("training", "a100", 12, {"cpu": 96, "memory": 1024, "disk": 4000}, ("A100",) * 8),
)
_ZONES: Final = ("north", "south", "east")
_PROVIDERS: Final = {
    "llm-gateway": {"api_quota": 20_000},
    "postgres-main": {"db_connections": 200},
}
_QUOTAS: Final[dict[str, tuple[str, dict[str, int], dict[str, Any]]]] = {
    "compliance": ("root", {"cpu": 1600, "api_quota": 18_000}, {}),
    "policy_analyzer": (
        "compliance",
        {"cpu": 700},
        {"nominal": {"cpu": 300}, "budgets": {"api_quota": "5000000/day"}},
    ),
    "gap_assessment": (
        "compliance",
        {"cpu": 600, "db_connections": 104},
        {"nominal": {"cpu": 400}},
    ),
    "auditor": ("compliance", {"cpu": 500}, {"nominal": {"cpu": 300}}),
    "research": ("root", {"cpu": 2400, "gpu": 190}, {}),
    "risk_analyzer": ("research", {"gpu": 90}, {}),
    "model_trainer": ("research", {"gpu": 120}, {"budgets": {"gpu": "600h/day"}}),
    "platform": ("root", {"cpu": 3000}, {}),
    "data_processor": ("platform", {"cpu": 2600}, {}),
}
_MICROS_PER_HOUR: Final = {
    "cpu": 32_000,
    "memory": 4_000,
    "disk": 100,
    "gpu": 1_800_000,
    "db_connections": 2_000,
    "api_quota": 500,
}
_MICROS_PER_MILLION_TOKENS: Final = {
    "chat-large": {
        "input_tokens": 2_500_000,
        "output_tokens": 10_000_000,
        "cache_read_tokens": 250_000,
    },
    "chat-small": {"input_tokens": 200_000, "output_tokens": 800_000, "cache_read_tokens": 20_000},
}
MODELS: Final = tuple(_MICROS_PER_MILLION_TOKENS)


async def set_up(manager: ResourceManager) -> None:
    """Register the fleet and configure its policies."""
    for name, capacity in _PROVIDERS.items():
        await manager.register_node(name, capacity, provider=True)
    for pool in _POOLS:
        await manager.create_pool(pool.name, policy=None if pool.devices else "spread")
        await asyncio.gather(*(_register(manager, pool, row) for row in range(pool.nodes)))
    for node_id in ("cpu-017", "cpu-058", "l4-009"):
        await manager.client.fleet.cordon(fleet_pb2.CordonRequest(node_id=node_id))
    for name, (parent, limits, rules) in _QUOTAS.items():
        await manager.set_quota(name, limits, parent=parent, **rules)
    await manager.set_quota("root", {}, workflow_budgets={"cost": "6"})
    await manager.set_queue(preemption="lower_priority", grace="10s", min_run="10s")
    await manager.set_rate_limit("openai", requests="300/min", tokens="400000/min")
    await manager.set_rate_limit("openai", requests="120/min", quota="policy_analyzer")
    await manager.set_rate_limit("regulation-feed", requests="600/min")
    rates = [
        ledger_pb2.Rate(kind=kind, micros_per_hour=micros)
        for kind, micros in _MICROS_PER_HOUR.items()
    ]
    tokens = [
        analytics_pb2.TokenRate(
            provider="openai", model=model, dimension=dimension, micros_per_million=micros
        )
        for model, prices in _MICROS_PER_MILLION_TOKENS.items()
        for dimension, micros in prices.items()
    ]
    # Under a cost budget, every provider needs a price.
    tokens.append(
        analytics_pb2.TokenRate(
            provider="regulation-feed", dimension="requests", micros_per_million=10**8
        )
    )
    prices = analytics_pb2.PriceList(rates=rates, token_rates=tokens, currency="USD")
    await manager.client.analytics.set_prices(analytics_pb2.SetPricesRequest(prices=prices))
    await _reserve(manager)


async def _register(manager: ResourceManager, pool: _Pool, row: int) -> None:
    attributes = {"pool": pool.name, "zone": _ZONES[row % len(_ZONES)]}
    await manager.register_node(
        f"{pool.prefix}-{row + 1:03d}", pool.capacity, devices=pool.devices, attributes=attributes
    )


async def _reserve(manager: ResourceManager) -> None:
    reserve = manager.reserve_resources
    await reserve("on-call-capacity", standing=True, nodes=3, pool="general", agent_type="auditor")
    await reserve(
        "quarterly-audit",
        "+2h",
        "6h",
        {"cpu": 24, "memory": 96},
        nodes=8,
        pool="general",
        agent_type="auditor",
    )
    await reserve(
        "model-refresh", "+9h", "8h", nodes=4, pool="training", agent_type="model_trainer"
    )
    await reserve(
        "evidence-sync",
        duration="90m",
        resources={"cpu": 16, "memory": 256},
        cron="0 */6 * * *",
        pool="highmem",
        agent_type="data_processor",
    )
    await reserve(
        "incident-response",
        duration="4h",
        resources={"cpu": 16, "gpu": 2},
        on_trigger="incident",
        agent_type="risk_analyzer",
    )
