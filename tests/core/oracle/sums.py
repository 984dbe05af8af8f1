"""Reference model of sums, such as `disk.*` for `disk` and its subtypes.

Of the kinds that Kubernetes keeps out of a sum, only `cpu.pods` is modelled.
"""

from collections.abc import Iterable

Amounts = Iterable[tuple[str, int]]


def counts_as(kind: str, name: str) -> bool:
    """Return whether a requested kind is `name`, or part of the sum `name`."""
    return kind == name or (kind != "cpu.pods" and name == kind.split(".")[0] + ".*")


def amount_of(amounts: Amounts, name: str) -> int:
    """Return the amount of a kind or of a sum."""
    return sum(amount for kind, amount in amounts if counts_as(kind, name))


def budgeted_amount(amounts: Amounts, kind: str) -> int:
    """Return the amount that a budget or a delegation of `kind` counts."""
    return amount_of(amounts, kind if "." in kind else f"{kind}.*")


def with_implied_sums(limits: Amounts, known_kinds: Iterable[str]) -> dict[str, int]:
    """Add the same limit on the sum of each kind with a subtype, unless that sum has its own."""
    found = dict(limits)
    subtypes = [kind for kind in known_kinds if "." in kind and not kind.endswith(".*")]
    for kind, limit in list(found.items()):
        if any(counts_as(each, f"{kind}.*") for each in subtypes):
            found.setdefault(f"{kind}.*", limit)
    return found
