"""Double-entry accounting of fleet capacity over time.

The supply side is capacity x time, plus any usage above a node's reduced capacity (`overdrawn`).
The consumption side assigns that total to accounts, with a payer, workflow and cause:

    used             allocated; charged to the agent, its type and all ancestor quotas
    reserved         unused part of an open reservation; charged to its owner, as in Slurm
    idle             free on a ready node or provider
    out_of_service   free on a cordoned, draining or lost one, or on a cordoned or withheld GPU

Amounts are exact integers in unit-ms: one canonical unit for one millisecond. The two sides are
summed independently, by supplier and by holder, so that a difference exposes an error in either.

A migration's replacement is `used`, but charged to no one until its original ends.
Work that should have ended while the cluster had no leader is charged only until that end.

Reports compute the accounts from `rollups`, and merge the groups beyond `GROUPS_MAX`.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.accounting.pricing import split_price_class
from raftalloc.values.groupings import DAY

TEAM: Final = "team"
AGENT_TYPE: Final = "agent_type"
AGENT: Final = "agent"
WORKFLOW: Final = "workflow"
NODE: Final = "node"
KIND: Final = "kind"
CAUSE: Final = "cause"
GROUPINGS: Final = (TEAM, AGENT_TYPE, AGENT, WORKFLOW, NODE, KIND, CAUSE, DAY)

USED: Final = "used"
RESERVED: Final = "reserved"
IDLE: Final = "idle"
OUT_OF_SERVICE: Final = "out_of_service"

REQUESTED: Final = "requested"
DRAWN: Final = "drawn"
MIGRATION: Final = "migration"
"""Usage causes: a direct request, a draw from a reservation, or a migration replacement."""

GROUPS_MAX: Final = 10_000

Group = tuple[str, ...]
"""A value for each of a report's one or two groupings."""
LineKey = tuple[Group, str, str, str]
"""(group, account, kind, node class)."""


@dataclass(frozen=True, slots=True)
class LedgerLine:
    """One group's usage of one kind and node class. An empty group is unattributed."""

    group: str
    account: str
    kind: str
    node_class: str
    unit_ms: int
    subgroup: str = ""


def merge_gpu_models(lines: list[LedgerLine]) -> list[LedgerLine]:
    """Sum lines by price class into lines by node class."""
    totals: Counter[LineKey] = Counter()
    for line in lines:
        node_class, _ = split_price_class(line.node_class)
        totals[(line.group, line.subgroup), line.account, line.kind, node_class] += line.unit_ms
    return to_lines(totals)


def to_lines(totals: Counter[LineKey]) -> list[LedgerLine]:
    """Return the totals that are not 0, in order."""
    return [
        LedgerLine(group, account, kind, node_class, units, *subgroup)
        for ((group, *subgroup), account, kind, node_class), units in sorted(totals.items())
        if units
    ]
