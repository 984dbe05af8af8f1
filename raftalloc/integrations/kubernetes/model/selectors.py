"""Recognize the CEL selectors that only compare a device's attributes with constants. Nothing is evaluated."""

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.integrations.kubernetes.apiserver.api import Object

Equalities = frozenset[tuple[str, str]]
"""The names and values that a device must have. The domain of an attribute counts as the name `driver`."""

_EQUALITY: Final = re.compile(
    r"""device\.(?:driver|attributes\[['"](?P<domain>[\w.-]+)['"]]\.(?P<name>type|productName|profile))"""
    r"""\s*==\s*(?P<quote>['"])(?P<value>[^'"\\]{1,64})(?P=quote)"""
)


def read_equalities(selectors: Iterable[Object] | None) -> Equalities | None:
    """Return the equalities that all selectors demand together, or None if they test anything else."""
    expressions = (each.get("cel", {}).get("expression", "") for each in selectors or ())
    equalities = set()
    for test in (test for expression in expressions for test in expression.split("&&")):
        # Parentheses mean nothing where `&&` is the only operator.
        match = _EQUALITY.fullmatch(test.strip("() \t\r\n"))
        if not (match and match["value"].strip()):
            return None
        equalities.add((match["name"] or "driver", match["value"].strip()))
        if match["domain"]:
            equalities.add(("driver", match["domain"]))
    return frozenset(equalities)
