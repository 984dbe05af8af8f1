"""One-line descriptions of pool and reservation events."""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.cli import output
from raftalloc.core.model.commands import ALL_NODES, POLICY_NAMES
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.rejections import WINDOW_PAST
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_END,
    ON_WORKFLOW_START,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    Detail = Mapping[str, Any]

_CONDITIONS: Final = {
    ON_NAME: "on trigger",
    ON_WORKFLOW_START: "on the start of workflow",
    ON_WORKFLOW_END: "on the end of workflow",
}
_STAGES: Final = {
    pools.ORDERED: "ordered for pool {pool}, must register by {deadline}",
    pools.ACTIVE: "active in pool {pool}",
    pools.IDLE: "idle in pool {pool}, may be removed at {deadline}",
    pools.REMOVING: "being removed from pool {pool}",
    pools.REMOVED: "no longer managed by pool {pool}",
}


def describe_event(event_type: str, detail: Detail) -> str:
    """Describe a pool or reservation event. Return an empty string for any other type."""
    parts = _FORMATTERS[event_type](detail) if event_type in _FORMATTERS else []
    return ", ".join(filter(None, parts))


def _pool_set(detail: Detail) -> list[str]:
    tenants = ",".join(detail["dedicated_to"])
    template = output.format_amounts(detail["capacity"])
    return [
        f"{detail['name']}: " + (f"dedicated to {tenants}" if tenants else "shared"),
        f"policy {POLICY_NAMES[detail['policy']]}" if detail["policy"] else "",
        template and f"{detail['min_nodes']} to {detail['max_nodes']} nodes of {template}",
        f"preference {detail['preference']}" if detail.get("preference") else "",
        "consolidates" if detail.get("consolidate") else "",
    ]


def _node_moved(detail: Detail) -> list[str]:
    old, new = (
        f"pool {name}" if name else "no pool" for name in (detail["previous"], detail["pool"])
    )
    return [f"from {old} to {new}"]


def _eviction(detail: Detail) -> list[str]:
    if not detail["retry_ms"]:
        return ["eviction of misplaced work is over"]
    return [
        f"{'preempting' if detail['preempts'] else 'draining'} misplaced work",
        _time("deadline", detail["deadline_ms"]),
        _time("retry at", detail["retry_ms"]),
    ]


def _node_changed(detail: Detail) -> list[str]:
    deadline = output.format_time(detail["deadline_ms"])
    text = _STAGES[detail["stage"]].format(pool=detail["pool"], deadline=deadline)
    return [f"{text}: {detail['reason']}" if detail["reason"] else text]


def _made(detail: Detail) -> list[str]:
    end = _time("to", detail["end_ms"]) or "with no end"
    return [
        f"{output.format_amounts(detail['demand'])} {_time('from', detail['start_ms'])} {end}",
        "maintenance" if detail.get("maintenance") else "",
        f"part of {detail['group_id']}" if detail.get("group_id") else "",
        f"booked by {detail['template_id']}" if detail.get("template_id") else "",
        *_scope(detail),
    ]


def _changed(detail: Detail) -> list[str]:
    end = _time("until", detail["end_ms"]) or "with no end"
    return [f"{output.format_amounts(detail['demand'])} {end}"]


def _defined(detail: Detail) -> list[str]:
    count = detail["nodes"]
    nodes = "all nodes" if count == ALL_NODES else output.pluralize(count, "node")
    amounts = output.format_amounts(detail["demand"]) or "everything"
    duration_ms = detail["duration_ms"]
    length = f"for {output.format_duration(duration_ms)}" if duration_ms else "with no end"
    return [
        f"named {detail['name']}" if detail.get("name") else "",
        f"{amounts} on {nodes} {length}",
        f"at {detail['cron']} ({detail['timezone']})" if detail["cron"] else "",
        f"{_CONDITIONS[detail['trigger_on']]} {detail['trigger']}" if detail["trigger"] else "",
        _time("expires", detail["expires_ms"]),
        *_scope(detail),
    ]


def _scope(detail: Detail) -> list[str]:
    return [
        f"pool {detail['pool']}" if detail.get("pool") else "",
        f"shared with {','.join(detail['shared_with'])}" if detail.get("shared_with") else "",
    ]


def _not_booked(detail: Detail) -> list[str]:
    window = _time("the window at", detail["start_ms"]) or "the window"
    if detail["code"] == WINDOW_PAST:
        return [f"{window} was missed"]
    return [f"{window} could not be booked ({detail['code']})", "will be retried"]


def _time(words: str, at_ms: int) -> str:
    return f"{words} {output.format_time(at_ms)}" if at_ms else ""


_FORMATTERS: Final[dict[str, Callable[[Detail], list[str]]]] = {
    "PoolSet": _pool_set,
    "PoolDeleted": lambda detail: [detail["name"]],
    "NodeMoved": _node_moved,
    "PoolEviction": _eviction,
    "PoolNodeChanged": _node_changed,
    "ReservationMade": _made,
    "ReservationChanged": _changed,
    "ReservationDefined": _defined,
    "CapacityAwaited": lambda detail: [
        f"{'allocation' if detail['node_id'] else 'reservation'} {detail['owner_id']} waits",
        f"with capacity held on {', '.join(dict.fromkeys(detail['suppliers']))}"
        if detail["suppliers"]
        else "",
    ],
    "CapacityWaitEnded": lambda detail: [f"{detail['owner_id']} no longer waits"],
    "SeriesExtended": lambda detail: [_time("through the window at", detail["through_ms"])],
    "ReservationTriggered": lambda detail: [
        f"fired by {detail['principal']}" if detail["principal"] else "fired"
    ],
    "ReservationNotBooked": _not_booked,
}
