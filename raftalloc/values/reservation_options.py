"""The options of a reservation that need or exclude each other. Clients and the server check them."""

from itertools import combinations, product
from typing import TYPE_CHECKING, Final

from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Mapping, Set

NODES_MAX: Final = 1_000
_CONDITIONS: Final = ("on_trigger", "on_workflow_start", "on_workflow_end")
_CONFLICTS: Final = (
    ("nodes", "all_nodes"),
    ("duration_ms", "standing"),
    ("standing", "cron"),
    ("earliest", "cron"),
    *product(("cron", "start_ms", "earliest"), _CONDITIONS),
    *product(("tentative",), ("cron", "earliest", *_CONDITIONS)),
    *combinations(_CONDITIONS, 2),
)


def check_combination(given: Set[str], names: Mapping[str, str]) -> None:
    """Check the fields that are set in a ReserveRequest. Errors call a field by its entry in `names`."""

    def name(field: str) -> str:
        return names.get(field, field)

    for field, other in _CONFLICTS:
        if field in given and other in given:
            problem = f"cannot be combined with {name(other)}"
            raise InvalidRequest(name(field), problem, "omit one of them")
    if "timezone" in given and "cron" not in given:
        problem = f"is set, but {name('cron')} is not"
        raise InvalidRequest(name("timezone"), problem, "give a schedule, or omit it")
    if "expires_after_ms" in given and given.isdisjoint(_CONDITIONS):
        problem = "is set, but the reservation has no trigger"
        remedy = f"add {name('on_trigger')}, or omit it"
        raise InvalidRequest(name("expires_after_ms"), problem, remedy)
    if given.isdisjoint(("start_ms", "earliest", "standing", "cron", *_CONDITIONS)):
        others = ", ".join(map(name, ("earliest", "cron", "on_trigger")))
        remedy = f"give a time in the future, or use {others} or {name('standing')}"
        raise InvalidRequest(name("start_ms"), "is required", remedy)
    if given.isdisjoint(("duration_ms", "standing")):
        remedy = f"give a positive duration, or use {name('standing')} for no end"
        raise InvalidRequest(name("duration_ms"), "is required", remedy)
