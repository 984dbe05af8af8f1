"""Dominant share of borrowed resources compared with Kueue.

The cases are from TestDominantResourceShare in pkg/cache/scheduler/fair_sharing_test.go. Our shares are exact
fractions, rounded up to thousandths here to match Kueue.
"""

import pytest

from raftalloc.core.fairshare.borrowers import BorrowingOverlay
from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.state.quotas.tree import ROOT
from tests.core.support.commands import allocate, node, vector
from tests.core.support.harness import Harness

INFINITE = 1 << 63


def with_nominal(
    name: str, parent: str = ROOT, weight: int = 1000, borrowing: int = -1, **kinds: int
):
    """Build a quota with a nominal amount. The root's nominal quota defaults to 0."""
    bound = vector({"gpu": borrowing}) if borrowing >= 0 else ()
    return QuotaNode(name, parent, weight=weight, allowance=QuotaSpec(vector(kinds), bound))


def shares(
    *tree: QuotaNode, requested: dict[str, int] | None = None, **uses: int
) -> dict[str, int]:
    """Return the shares of `cq` and its parent, given its usage and a further request."""
    harness = Harness(oracle=True)
    models = ("T4",) * 64
    harness.submit_at(
        1000, node("n1", models, cpu=10_000_000, disk__spot=10**9, disk__demand=10**9)
    )
    harness.submit_at(1000, ApplyQuotas(tree))
    for kind, amount in uses.items():
        assert harness.submit_at(1001, allocate("cq", **{kind: amount})).token
    borrowing = BorrowingOverlay(harness.state)
    row = harness.state.quotas.row("cq")
    column = harness.state.kinds.column
    request = [(column(kind), amount) for kind, amount in vector(requested or {})]
    borrowing.charge(row, request, +1)
    names = harness.state.quotas.names
    return {
        names[place[0]]: thousandths(borrowing.share(place)[0]) for place in borrowing.path(row)
    }


def thousandths(share: tuple[int, int]) -> int:
    part, whole = share
    return -(-part * 1000 // whole) if whole else INFINITE


def lender_and_borrower(weight: int = 1000):
    root = with_nominal(ROOT, "", cpu=0, gpu=0)
    lender = with_nominal("lender", cpu=8000, gpu=5000)
    return root, lender, with_nominal("cq", weight=weight, cpu=2000, gpu=5000)


@pytest.mark.parametrize(
    ("uses", "requested", "expected"),
    [
        ({"cpu": 3000, "gpu": 7000}, {}, 200),
        ({"cpu": 3000, "gpu": 3000}, {}, 100),
        ({"cpu": 1000}, {"cpu": 4000}, 300),
    ],
    ids=["gpu_dominant", "cpu_dominant", "including_the_request"],
)
def test_share_follows_the_dominant_kind(uses, requested, expected):
    assert shares(*lender_and_borrower(), requested=requested, **uses) == {"cq": expected}


def test_kueue_flavors_are_separate_kinds():
    """Kueue sums a resource's flavors (5 of 200 is 25 thousandths). Here each has its own total: 5 of 120."""
    tree = [
        with_nominal(ROOT, "", disk__spot=0, disk__demand=0),
        with_nominal("lender", disk__demand=100 * 1024),
    ]
    tree += [with_nominal("cq", disk__demand=20 * 1024, disk__spot=80 * 1024)]
    uses = {"disk__demand": 15 * 1024, "disk__spot": 5 * 1024}
    assert shares(*tree, requested={"disk__demand": 10 * 1024}, **uses) == {"cq": 42}


@pytest.mark.parametrize(("weight", "expected"), [(2000, 100), (500, 400), (0, INFINITE)])
def test_kueue_share_is_divided_by_weight(weight, expected):
    assert shares(*lender_and_borrower(weight), gpu=7000) == {"cq": expected}


@pytest.mark.parametrize(("used", "weight"), [(501, 1000), (800, 300_000)])
def test_kueue_tiny_share_rounds_up(used, weight):
    tree = (
        with_nominal(ROOT, "", cpu=0),
        with_nominal("lender", cpu=1000_000),
        with_nominal("cq", weight=weight, cpu=500_000),
    )
    assert shares(*tree, cpu=used * 1000) == {"cq": 1}


def test_kueue_parent_has_its_own_share():
    tree = (
        with_nominal(ROOT, "", gpu=45_000),
        with_nominal("group", weight=2000),
        with_nominal("cq", "group", gpu=5000),
    )
    assert shares(*tree, gpu=10_000) == {"group": 50, "cq": 100}


def test_kueue_share_of_root_nominal():
    tree = (
        with_nominal(ROOT, "", gpu=50_000),
        with_nominal("group", weight=2000),
        with_nominal("cq", "group", gpu=0),
    )
    assert shares(*tree, gpu=10_000) == {"group": 100, "cq": 200}


def test_kueue_borrowing_limit_raises_the_share():
    tree = (
        with_nominal(ROOT, "", gpu=50_000),
        with_nominal("group", borrowing=10_000, gpu=0),
        with_nominal("cq", "group", gpu=0),
    )
    assert shares(*tree, gpu=10_000) == {"group": 200, "cq": 1000}
