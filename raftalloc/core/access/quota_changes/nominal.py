"""Keep a subtree's nominal quota, and the part that it withholds from borrowers, from growing."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from raftalloc.core import work
from raftalloc.core.access.quota_changes.tree import Tree
from raftalloc.core.model.quantities import AMOUNT_MAX, format_quantity
from raftalloc.core.model.quotas.adjustments import NOMINAL, Adjustment
from raftalloc.core.model.quotas.quota_spec import QuotaSpec

SHARES_MAX: Final = 256
"""Quotas with `nominal_from_parent` in one subtree. A change to one recomputes the others."""


class Totals:
    """The configured nominal amounts of a subtree, by kind.

    Attributes:
        nominal: The subtree's total.
        withheld: The most that lending limits can keep from other quotas.
        overdrawn: By quota and kind, the amount by which its children's shares exceed its own.
        shares: The number of quotas with `nominal_from_parent`.
    """

    def __init__(self, tree: Tree, top: str) -> None:
        added, taken, withheld = (defaultdict[str, Counter[str]](Counter) for _ in range(3))
        self.overdrawn = Counter[tuple[str, str]]()
        self.shares = 0
        for name in work.counted(tree.subtree(top), 30):
            spec = tree.spec(name)
            parent = tree.parent(name)
            own = Counter(dict(spec.nominal))
            is_share = spec.nominal_from_parent and name != top
            for kind, amount in (taken[name] - own).items():
                self.overdrawn[name, kind] = amount
            for kind, limit in spec.lending:
                most = AMOUNT_MAX if is_share and _can_grow(spec) else own[kind]
                withheld[name] |= Counter({kind: most + added[name][kind] - limit})
            self.nominal = own + added[name]
            self.withheld = withheld[name] & self.nominal
            (taken if is_share else added)[parent].update(own)
            added[parent].update(added[name])
            withheld[parent].update(withheld[name])
            self.shares += is_share


def check_nominal(before: Tree, after: Tree, tenant: str) -> Iterator[str]:
    old = Totals(before, tenant)
    new = Totals(after, tenant)
    for kind in new.nominal - old.nominal:
        amounts = [format_quantity(kind, each.nominal[kind]) for each in (old, new)]
        yield (
            f"nominal.{kind}: the nominal quota of {tenant} and its descendants would rise from "
            f"{amounts[0]} to {amounts[1]}; lower another in the same `raftalloc apply`, or "
            "ask an administrator for more"
        )
    for name, kind in new.overdrawn - old.overdrawn:
        own = dict(after.spec(name).nominal).get(kind, 0)
        yield (
            f"nominal.{kind}: quota {name} has {format_quantity(kind, own)} to divide, but its "
            f"children would have {format_quantity(kind, own + new.overdrawn[name, kind])}; lower "
            f"theirs, or have the nominal quota of {name} raised"
        )
    for kind in new.withheld - old.withheld:
        yield (
            f"lending_limits.{kind}: quota {tenant} would lend less to other tenants; remove the "
            f"lending limit, or ask an administrator to set one on {tenant}"
        )
    if new.shares > max(old.shares, SHARES_MAX):
        yield f"nominal: at most {SHARES_MAX} quotas can divide that of {tenant}; set it on groups"


def check_nominal_rules(name: str, old: QuotaSpec, new: QuotaSpec) -> Iterator[str]:
    """Allow a rule to raise only a share, which its parent bounds, or what it could raise before."""
    if new.nominal_from_parent or not _can_grow(new):
        return
    amounts = dict(old.nominal)
    if _rules(new) != _rules(old) or any(n > amounts.get(kind, -1) for kind, n in new.nominal):
        yield (
            f"adjustments: a rule could raise the nominal quota of {name} beyond what was given; "
            "remove the rule, or ask an administrator to set it"
        )


def _rules(spec: QuotaSpec) -> list[Adjustment]:
    return [rule for rule in spec.adjustments if rule.target == NOMINAL]


def _can_grow(spec: QuotaSpec) -> bool:
    return any(rule.by > 0 for rule in _rules(spec))
