"""Parse and format quota adjustment rules in scenarios."""

from typing import TYPE_CHECKING

from raftalloc.client.model.adjustments import format_adjustment, parse_adjustment
from raftalloc.core.model.quotas.adjustments import MEASURE_NAMES, Adjustment, Reason
from raftalloc.server.convert import quotas

if TYPE_CHECKING:
    from collections.abc import MutableMapping

_PREFIX = "adjust."


def take_adjustments(settings: MutableMapping[str, str]) -> tuple[Adjustment, ...]:
    """Remove and parse settings such as `adjust.busy=waits>5m:limit+20%,for=10m`."""
    keys = [key for key in settings if key.startswith(_PREFIX)]
    names = [key.removeprefix(_PREFIX) for key in keys]
    rules = [parse_adjustment(name, settings.pop(_PREFIX + name), field=name) for name in names]
    return quotas.parse_adjustments("adjustments", rules)


def format_rule(item: Adjustment | Reason) -> str:
    if isinstance(item, Adjustment):
        return f"{item.name}:{format_adjustment(quotas.adjustment_to_proto(item))}".replace(" ", "")
    kind = f".{item.kind}" if item.kind else ""
    return f"{MEASURE_NAMES[item.condition.measure]}{kind}:{item.measured}"
