"""The rules of one quota node, as files and people write them, and as messages.

A rule is a key: a table of amounts by kind (VECTORS), a number of allocations (COUNTS), one of WORDS, a table of
budgets by kind (BUDGETS; `client.budgets`), or one of adjustments by name (ADJUSTMENTS; `client.adjustments`). All that
reads or tells rules goes by these names, which are those of the API's Allowance; a new rule is added to one of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import quotas_pb2, types_pb2
from raftalloc.client.adjustments import adjustments_of
from raftalloc.client.budgets import budgets_of
from raftalloc.client.quantities import limits_of
from raftalloc.client.queueing import weight_of
from raftalloc.client.times import length_ms
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Mapping


VECTORS: Final = ("nominal", "borrowing_limits", "lending_limits", "agent_limits")
COUNTS: Final = ("allocations_max", "agent_allocations_max")
BUDGETS: Final = "budgets"
ADJUSTMENTS: Final = "adjustments"
WORDS: Final = ("enforcement", "refuse_unknown")
TIMES: Final = {"grace_period": "grace_ms", "burst_period": "burst_ms"}
"""Lengths of time, and how the API calls them."""
BURST: Final = "burst_allowance"
BURST_PRIORITY: Final = "burst_priority"
RULES: Final = (*VECTORS, *COUNTS, *WORDS, BUDGETS, ADJUSTMENTS, *TIMES, BURST, BURST_PRIORITY)
"""Those of an Allowance."""
KEYS: Final = ("parent", "limits", "weight", *RULES)
ENFORCEMENTS: Final = ("strict", "soft")


def node_of(name: str, section: Mapping[str, Any], *, at: str) -> quotas_pb2.QuotaNode:
    """A whole node: what the section leaves out is unset, but for the weight, which stays.

    Raises InvalidRequest that names `at`.key.
    """
    node = quotas_pb2.QuotaNode(name=name)
    change(node, section, at=at)
    return node


def change(node: quotas_pb2.QuotaNode, given: Mapping[str, Any], *, at: str = "") -> None:
    """Change what is given of a node, each rule as a whole; what is not given stays. Raises InvalidRequest."""
    prefix = f"{at}." if at else ""
    for key, value in given.items():
        field = f"{prefix}{key}"
        if key not in KEYS:
            raise InvalidRequest(field, "is not known", f"there are {', '.join(KEYS)}")
        if key == "parent":
            node.parent = _name(field, value)
        elif key == "weight":
            node.weight = weight_of(value)
        elif key == "limits":
            _replace(node.limits, limits_of(value, field=field))
        elif key in VECTORS:
            _replace(getattr(node.allowance, key), limits_of(value, field=field))
        elif key in COUNTS:
            _count(node.allowance, key, field, value)
        elif key in (BUDGETS, ADJUSTMENTS):
            read = budgets_of if key == BUDGETS else adjustments_of
            found = read(value, field=field)
            node.allowance.ClearField(key)  # type: ignore[arg-type]  # one of the two
            getattr(node.allowance, key).extend(found)
        elif key in (*TIMES, BURST, BURST_PRIORITY):
            _timed(node.allowance, key, field, value)
        else:
            _word(node.allowance, key, field, value)
    if node.allowance.burst and not node.allowance.burst_ms:
        raise InvalidRequest(f"{prefix}burst_period", "is absent", "say for how long: 1h")


def api_name(key: str) -> str:
    """How the API calls what a key of KEYS sets, of a QuotaNode or its Allowance."""
    others = {**TIMES, BURST: "burst", "enforcement": "soft"}
    return others.get(key, key)


def node_as_it_is(usage: quotas_pb2.QuotaUsage | None, name: str) -> quotas_pb2.QuotaNode:
    """The node as it is told, for its version; of one that is not there, an empty one under root."""
    if usage is None:
        return quotas_pb2.QuotaNode(name=name, version=0)
    limits = {kind.kind: kind.limit for kind in usage.kinds if kind.limited}
    return quotas_pb2.QuotaNode(
        name=name,
        parent="" if usage.implicit else usage.parent,
        limits=limits,
        allowance=usage.allowance,
        version=usage.version,
    )


def _replace(table: Any, amounts: Mapping[str, int]) -> None:
    table.clear()
    table.update(amounts)


def _name(field: str, value: Any) -> str:
    if not isinstance(value, str):
        raise InvalidRequest(field, f"{value!r:.40} is no name", 'write "..."')
    return value


def _count(allowance: quotas_pb2.Allowance, key: str, field: str, value: Any) -> None:
    """A number of allocations; None: any number."""
    if value is None:
        allowance.ClearField(key)  # type: ignore[arg-type]  # one of COUNTS
        return
    if type(value) is not int or value < 0:
        problem = f"{value!r:.40} is no number of allocations"
        raise InvalidRequest(field, problem, "write 0 or more")
    setattr(allowance, key, value)


def _timed(allowance: quotas_pb2.Allowance, key: str, field: str, value: Any) -> None:
    """Grace and burst; None: as if nothing had been said."""
    name = api_name(key)
    if value is None:
        allowance.ClearField(name)  # type: ignore[arg-type]  # one of its own
    elif key in TIMES:
        setattr(allowance, name, length_ms(value, field=field))
    elif key == BURST:
        allowance.burst = weight_of(value, field=field)
        if 0 < allowance.burst < 1000:
            remedy = "write 1.5 for half as much again, or none"
            raise InvalidRequest(field, f"{value!s:.40} is less than the limits themselves", remedy)
    elif f"PRIORITY_{str(value).upper()}" in dict(types_pb2.Priority.items()):
        allowance.burst_priority = types_pb2.Priority.Value(f"PRIORITY_{str(value).upper()}")
    else:
        remedy = "write low, medium, high or critical"
        raise InvalidRequest(field, f"{value!r:.40} is no priority", remedy)


def _word(allowance: quotas_pb2.Allowance, key: str, field: str, value: Any) -> None:
    if key == "refuse_unknown":
        if type(value) is not bool:
            raise InvalidRequest(field, f"{value!r:.40} is not known", "write true or false")
        allowance.refuse_unknown = value
        return
    if value not in ENFORCEMENTS:
        raise InvalidRequest(field, f"{value!r:.40} is not known", "write strict or soft")
    allowance.soft = value == "soft"
