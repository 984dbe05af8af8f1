"""Describe the holders that the server names in its replies."""

import os
import time
from collections import OrderedDict
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import types_pb2
from raftalloc.core.model.quantities import format_quantity
from raftalloc.values.times import format_duration

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.client.model.results import Refusal

_OWN_GRANTS_MAX: Final = 4_096
_OWN_GRANTS: Final[OrderedDict[tuple[int, int], None]] = OrderedDict()
"""The latest grants to this process, whose handles may be gone. The time tells clusters apart."""
os.register_at_fork(after_in_child=_OWN_GRANTS.clear)


def record_own(allocations: Iterable[types_pb2.Allocation]) -> None:
    for each in allocations:
        _OWN_GRANTS[each.id, each.granted_ms] = None
        if len(_OWN_GRANTS) > _OWN_GRANTS_MAX:
            _OWN_GRANTS.popitem(last=False)


def is_own(holder: types_pb2.Holder) -> bool:
    """Return whether the holder has a grant in this process."""
    return (holder.allocation_id, holder.granted_ms) in _OWN_GRANTS


def describe_reason(rejection: types_pb2.Rejection) -> str:
    """Return the message of a rejection, followed by its holders."""
    return "; ".join(filter(None, (rejection.message, describe_holders(rejection.holders))))


def with_holders(refusal: Refusal, holders: types_pb2.Holders) -> Refusal:
    names = describe_holders(holders)
    return replace(refusal, message=f"{refusal.message}; {names}") if names else refusal


def holders_after_wait(why: types_pb2.Rejection, ended: types_pb2.Allocation) -> types_pb2.Holders:
    """Return the present holders of the capacity that a withdrawn request was queued for."""
    found = (each for each in ended.holders if each.kind == why.holders.kind)
    no_holders = types_pb2.Holders()
    return next(found, no_holders) if why.code == "NO_CAPACITY" else no_holders


def describe_holders(holders: types_pb2.Holders, *, own: str = "in this process") -> str:
    """Return `describe_agents`, followed by the GPUs that the processes of lost grants keep."""
    return "; ".join(filter(None, (describe_agents(holders, own=own), *holders.kept_cards)))


def describe_agents(holders: types_pb2.Holders, *, own: str = "in this process") -> str:
    """Name the holders, and mark those of this process with `own`. Return "" for none."""
    names = [_describe_holder(each, holders.kind, own) for each in holders.agents]
    recent = "recent " if holders.stale else ""
    return f"{recent}holders of {holders.kind} include {', '.join(names)}" if names else ""


def _describe_holder(holder: types_pb2.Holder, kind: str, own: str) -> str:
    details = [format_quantity(kind, holder.amount)]
    if holder.unbounded:
        details.append("no lease")
    if holder.project:  # A coding agent may have forgotten its grant.
        details += f"project {holder.project}", f"held for {_format_since(holder.granted_ms)}"
    name = f"{holder.agent_id} ({', '.join(details)})"
    if not is_own(holder):
        return name
    # Other processes may use the same agent ID.
    return f"{name} {own}" if holder.allocations_count == 1 else f"{name} with a grant {own}"


def format_age(allocation: types_pb2.Allocation, at_ms: int | None = None) -> str:
    """Format the time from the grant until `at_ms` or now, or a dash unless it is held."""
    if not allocation.granted_ms or allocation.ended_ms:
        return "-"
    return _format_since(allocation.granted_ms, at_ms)


def _format_since(granted_ms: int, at_ms: int | None = None) -> str:
    now_s = int(time.time()) if at_ms is None else at_ms // 1000  # noqa: TID251 - only for display
    age_s = max(1, now_s - granted_ms // 1000)
    return format_duration(age_s * 1000)
