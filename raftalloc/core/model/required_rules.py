"""The rules version that each command requires.

A replica of the previous release cannot decode a newer command or field, so the server checks this
before it proposes a command. `tests/compat/test_required_rules.py` compares both tables with that
release's schema, and fails on an omission.
"""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.accounting.costs import DISCOUNT, LIST, PricesSet, SetPrices
from raftalloc.core.model.accounting.price_history import effective_times
from raftalloc.core.model.cluster.access import CALL, SetRole
from raftalloc.core.model.commands import Allocate, Cordon, Uncordon
from raftalloc.core.model.fleet.cards import ReportCards
from raftalloc.core.model.rules import PREVIOUS_RULES, RULES_14

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Command

RULES_REMEDY: Final = "upgrade and start every replica, without RAFTALLOC_UPGRADE_RULES=hold"
ADDED_COMMANDS: Final[tuple[type[Command], ...]] = ()
ADDED_FIELDS: Final[dict[type[Command], tuple[str, ...]]] = {
    Allocate: ("lost_grants", "same_process", "terms.former_grants", "terms.same_process"),
    SetPrices: (
        "prices.is_ended",
        "token_prices.is_ended",
        "token_prices.corrected_until_ms",
        "token_prices.pattern",
        "earlier_zones",
    ),
    ReportCards: ("cards.processes", "cards.is_working"),
    Cordon: ("card",),
    Uncordon: ("card",),
}
"""Paths of the fields added to older commands. A field left at its default is not written to the log."""
_PREVIOUS_DATES_MAX: Final = 100
_PREVIOUS_TOKEN_PRICES_MAX: Final = 5_000


def required_rules(command: Command) -> int:
    """Return the lowest supported rules version under which `command` may be written to the log."""
    is_new = isinstance(command, ADDED_COMMANDS) or any(
        is_set(command, path) for path in ADDED_FIELDS.get(type(command), ())
    )
    if isinstance(command, SetPrices):
        is_new = is_new or not _is_readable(command)
    if isinstance(command, SetRole):
        is_new = CALL in command.permissions
    return RULES_14 if is_new else PREVIOUS_RULES


def _is_readable(command: SetPrices) -> bool:
    """Check a price list against the limits of the previous release, whose reports would fail beyond them."""
    tokens = command.token_prices
    dates = effective_times(PricesSet(command.prices, tokens, ""))
    names = {
        (each.provider, each.model, each.dimension, each.effective_ms): None for each in tokens
    }
    has_new_dimension = any(
        each.dimension == DISCOUNT or (each.dimension == LIST and each.model) for each in tokens
    )
    is_small = len(dates) <= _PREVIOUS_DATES_MAX and len(tokens) <= _PREVIOUS_TOKEN_PRICES_MAX
    return is_small and len(names) == len(tokens) and not has_new_dimension


def is_set(record: Any, path: str) -> bool:
    """Return whether the field at a dotted path differs from its default, in any item of a tuple."""
    if isinstance(record, tuple):
        return any(is_set(item, path) for item in record)
    name, _, rest = path.partition(".")
    value = getattr(record, name)
    return is_set(value, rest) if rest else value != record.__dataclass_fields__[name].default
