"""Name the items of a list of settings as their authors do, such as `requests/min` or `cost/month`."""

from typing import TYPE_CHECKING, Final

from raftalloc.core.model.throttling.throttle import SLOTS
from raftalloc.values.rates import Rate
from raftalloc.values.times import format_exact_duration

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.audit.values import Value

Identity = tuple[str, tuple[str, ...]]
"""An item's name, and the fields that need no further mention."""


def _identify_rate(rate: Value) -> Identity:
    _, _, period = str(Rate(rate["amount"], rate["period_ms"])).partition("/")
    name = SLOTS if rate["dimension"] == SLOTS else f"{rate['dimension']}/{period}"
    default_burst = ("burst",) if rate["burst"] == rate["amount"] else ()
    return name, ("dimension", "period_ms", *default_burst)


def _identify_budget(budget: Value) -> Identity:
    if length_ms := budget.get("length_ms"):
        period = format_exact_duration(length_ms)
    else:
        period = str(budget["period"]).lower()
    return f"{budget['kind']}/{period}", ("kind", "period", "length_ms")


IDENTITIES: Final[dict[str, Callable[[Value], Identity]]] = {
    "rates": _identify_rate,
    "budgets": _identify_budget,
    "workflow_budgets": _identify_budget,
    "adjustments": lambda rule: (rule["name"], ("name",)),
}
"""By the name of the list's field."""
