"""Checks of usage reports."""

from fractions import Fraction
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftalloc.client.model.usage import UsageReport


def balanced(report: UsageReport) -> bool:
    """Debits equal credits."""
    by_kind = dict.fromkeys(report.capacity, Fraction())
    for line in report.lines:
        by_kind[line.kind] += line.hours
    over = report.overdrawn
    return by_kind == {
        kind: capacity + over.get(kind, 0) for kind, capacity in report.capacity.items()
    }
