"""The rules version that each command requires.

A replica of the previous release cannot decode a newer command or field, so the server checks this
before it proposes a command. `tests/compat/test_required_rules.py` compares both tables with that
release's schema, and fails on an omission.
"""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.rules import PREVIOUS_RULES, RULES_14

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Command

RULES_REMEDY: Final = "upgrade and start every replica, without RAFTALLOC_UPGRADE_RULES=hold"
ADDED_COMMANDS: Final[tuple[type[Command], ...]] = ()
ADDED_FIELDS: Final[dict[type[Command], tuple[str, ...]]] = {}
"""Paths of the fields added to older commands. A field left at its default is not written to the log."""


def required_rules(command: Command) -> int:
    """Return the lowest supported rules version under which `command` may be written to the log."""
    is_new = isinstance(command, ADDED_COMMANDS) or any(
        is_set(command, path) for path in ADDED_FIELDS.get(type(command), ())
    )
    return RULES_14 if is_new else PREVIOUS_RULES


def is_set(record: Any, path: str) -> bool:
    """Return whether the field at a dotted path differs from its default, in any item of a tuple."""
    if isinstance(record, tuple):
        return any(is_set(item, path) for item in record)
    name, _, rest = path.partition(".")
    value = getattr(record, name)
    return is_set(value, rest) if rest else value != record.__dataclass_fields__[name].default
