"""Names for the enum fields of events, which the log stores as numbers."""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model import commands, events, records
from raftalloc.core.model.quotas import adjustments, calendars, periods, quota_spec
from raftalloc.core.model.scheduling import placement_spec, reservation_templates

if TYPE_CHECKING:
    from collections.abc import Mapping

_NAMES: Final[Mapping[str, Mapping[int, str]]] = {
    "priority": commands.PRIORITY_NAMES,
    "max_priority": commands.PRIORITY_NAMES,
    "policy": commands.POLICY_NAMES,
    "period": periods.PERIOD_NAMES,
    "reset": {0: "none", **calendars.PERIOD_NAMES},
    "at_zero": quota_spec.AT_ZERO_NAMES,
    "measure": adjustments.MEASURE_NAMES,
    "target": adjustments.TARGET_NAMES,
    "gang_layout": placement_spec.GANG_LAYOUT_NAMES,
    "operator": commands.OPERATOR_NAMES,
    "trigger_on": reservation_templates.TRIGGER_NAMES,
    "Answered.status": {
        records.GRANTED: "granted",
        records.QUEUED: "queued",
        records.REJECTED: "rejected",
        records.DONE: "done",
    },
    "NodeStateChanged.state": events.NODE_STATE_NAMES,
    "QueueSet.order": commands.ORDER_NAMES,
    "QueueSet.backfill": commands.BACKFILL_NAMES,
    "QueueSet.preemption": commands.PREEMPTION_NAMES,
    "QueueSet.reclaim": commands.RECLAIM_NAMES,
}
"""Names by number. A key is a field of any event, or `Event.field`."""


def enum_names(event_type: str, field: str) -> Mapping[int, str]:
    """Return the names of a field's numbers, which are empty unless it is an enum."""
    return _NAMES.get(f"{event_type}.{field}") or _NAMES.get(field, {})


def with_enum_names(event_type: str, detail: Any) -> Any:
    """Add `FIELD_name` beside each enum field, at any depth. Existing programs read the numbers."""
    if isinstance(detail, list):
        return [with_enum_names(event_type, item) for item in detail]
    if not isinstance(detail, dict):
        return detail
    named = {}
    for key, value in detail.items():
        named[key] = with_enum_names(event_type, value)
        names = enum_names(event_type, key)
        if isinstance(value, int) and value in names:
            named[f"{key}_name"] = names[value].upper()
    return named
