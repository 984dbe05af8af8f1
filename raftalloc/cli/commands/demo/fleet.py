"""The demo fleet: four node types, four providers and quotas for five agent types.

Nodes are plentiful. Providers, large GPUs and quotas are scarce, so some requests are queued or
rejected.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2, quotas_pb2
from raftalloc.core.model.quantities import unit_scale

if TYPE_CHECKING:
    from collections.abc import Mapping

NODES: Final = 1000
ZONES: Final = ("north", "south", "east", "west")


@dataclass(frozen=True, slots=True)
class NodeType:
    """A node configuration. `share` is its count in every 20 nodes."""

    name: str
    share: int
    capacity: Mapping[str, int]
    devices: tuple[str, ...] = ()


NODE_TYPES: Final = (
    NodeType(
        "standard", 13, {"cpu": 16, "memory": 64, "disk": 500, "network": 10_000, "cache": 4096}
    ),
    NodeType(
        "memory", 4, {"cpu": 16, "memory": 256, "disk": 500, "network": 10_000, "cache": 32_768}
    ),
    NodeType(
        "storage", 2, {"cpu": 8, "memory": 32, "disk": 8000, "network": 25_000, "cache": 2048}
    ),
    NodeType("gpu", 1, {"cpu": 32, "memory": 256, "disk": 1000, "network": 25_000}, ("T4",) * 4),
)
LARGE_GPU_EVERY: Final = 10
"""Every tenth GPU node has two A100s instead of four T4s."""
PROVIDERS: Final[Mapping[str, Mapping[str, int]]] = {
    "llm-gateway": {"api_quota": 20_000},
    "regulation-feed": {"api_quota.regulations": 3000},
    "postgres-main": {"db_connections": 150},
    "evidence-search": {"query_capacity": 4000},
}
QUOTAS: Final[Mapping[str, tuple[str, Mapping[str, int]]]] = {
    "compliance": ("root", {"api_quota": 18_000, "db_connections": 140}),
    "policy_analyzer": ("compliance", {"cpu": 200, "api_quota": 12_000}),
    "gap_assessment": ("compliance", {"db_connections": 80}),
    "risk_analyzer": ("compliance", {"gpu": 40}),
    "auditor": ("compliance", {}),
    "data_processor": ("compliance", {"cpu": 400, "memory": 2000}),
}


def to_canonical(amounts: Mapping[str, int]) -> dict[str, int]:
    """Convert whole units to canonical units."""
    return {kind: amount * unit_scale(kind) for kind, amount in amounts.items()}


def registrations(count: int = NODES) -> list[fleet_pb2.RegisterNodeRequest]:
    """Build registrations for the providers, then `count` nodes. None needs heartbeats."""
    node_types = [node_type for node_type in NODE_TYPES for _ in range(node_type.share)]
    providers = [
        fleet_pb2.RegisterNodeRequest(
            node_id=name, provider=True, capacity=to_canonical(capacity), static=True
        )
        for name, capacity in PROVIDERS.items()
    ]
    # A stride coprime with the list length interleaves the node types.
    return providers + [
        _build_node(row, node_types[row * 7 % len(node_types)]) for row in range(count)
    ]


def _build_node(row: int, node_type: NodeType) -> fleet_pb2.RegisterNodeRequest:
    large = (
        bool(node_type.devices)
        and row // sum(other.share for other in NODE_TYPES) % LARGE_GPU_EVERY == 0
    )
    attributes = {
        "sort": node_type.name,
        "zone": ZONES[row % len(ZONES)],
        "generation": str(3 + row % 5),
    }
    return fleet_pb2.RegisterNodeRequest(
        node_id=f"node-{row:04d}",
        capacity=to_canonical(node_type.capacity),
        devices=("A100", "A100") if large else node_type.devices,
        attributes=attributes,
        static=True,
    )


def quotas() -> list[quotas_pb2.SetQuotaRequest]:
    """Build the quota requests, parents first."""
    return [
        quotas_pb2.SetQuotaRequest(agent_type=name, parent=parent, limits=to_canonical(limits))
        for name, (parent, limits) in QUOTAS.items()
    ]
