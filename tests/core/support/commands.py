"""Short command constructors, with amounts in canonical units: `allocate(cpu=1000)`."""

from typing import Any

from raftalloc.core.model import commands
from raftalloc.core.model.quantities import Vector, base_kind, is_valid_kind
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import REJECTED, Outcome


def vector(amounts: dict[str, int]) -> Vector:
    """Convert keyword arguments to a vector. `disk__nvme` means `disk.nvme`."""
    return tuple(sorted((kind.replace("__", "."), amount) for kind, amount in amounts.items()))


def split(settings: dict[str, Any]) -> tuple[Vector, dict[str, Any]]:
    """Separate the resource amounts from the other keyword arguments."""
    kinds = {
        k: v for k, v in settings.items() if is_valid_kind(k.replace("__", ".")) and base_kind(k)
    }
    return vector(kinds), {k: v for k, v in settings.items() if k not in kinds}


def node(node_id: str, devices: Any = (), **settings: Any) -> commands.RegisterNode:
    capacity, rest = split(settings)
    if devices:
        capacity = tuple(sorted((*capacity, ("gpu", 1000 * len(devices)))))
    rest.setdefault("provider", False)
    return commands.RegisterNode(node_id, capacity=capacity, devices=devices, **rest)


def provider(node_id: str, **settings: Any) -> commands.RegisterNode:
    return node(node_id, provider=True, **settings)


def allocate(agent: str = "a", **settings: Any) -> commands.Allocate:
    """Build a MEDIUM request whose agent type is the agent's name."""
    demand, rest = split(settings)
    rest = {"agent_type": agent, "workflow_id": "w", "priority": commands.MEDIUM, **rest}
    return commands.Allocate(agent, demand=demand, **rest)


def reserve(agent: str = "a", **settings: Any) -> commands.Reserve:
    demand, rest = split(settings)
    rest = {"agent_type": agent, "workflow_id": "w", "priority": commands.MEDIUM, **rest}
    return commands.Reserve(agent, demand=demand, **rest)


def quota(name: str, parent: str = "", **limits: int) -> commands.SetQuota:
    return commands.SetQuota(name, parent, vector(limits))


def quota_with(name: str, **spec: Any) -> commands.ApplyQuotas:
    return commands.ApplyQuotas((QuotaNode(name, "", allowance=QuotaSpec(**spec)),))


def not_none[T](found: T | None) -> T:
    """Assert that the value is not None, and return it."""
    assert found is not None
    return found


def code_of(outcome: Outcome) -> str:
    """Assert that the outcome is a rejection, and return its code."""
    assert outcome.status == REJECTED, outcome
    assert outcome.rejection is not None
    return outcome.rejection.code
