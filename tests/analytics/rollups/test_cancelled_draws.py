"""The draw of a cancelled reservation is billed to the quota that is charged for it."""

import pytest

from raftalloc.analytics.rollups.measures import PATH
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.seeding import seed
from raftalloc.core.model.commands import CancelReservation
from tests.analytics.ledger_checks import assert_balanced
from tests.analytics.rollups.support import fold_log, to_blocks, totals
from tests.core.support.commands import allocate, node, quota, reserve
from tests.core.support.harness import HOUR, MINUTE, SECOND, Harness


@pytest.mark.parametrize("is_seeded", [False, True])
@pytest.mark.parametrize(("limit", "payer", "seconds"), [(1, "owner", 30), (4, "a", 60)])
def test_owner_pays_for_the_grace_period_and_a_sharer_for_continuing(
    limit, payer, seconds, is_seeded
):
    shared = reserve("owner", cpu=8, start_ms=0, duration_ms=HOUR, shared_with=("a",))
    harness = Harness(node("n", cpu=8), quota("a", cpu=limit), shared, allocate(cpu=4))
    harness.submit_at(MINUTE, CancelReservation(1))
    fold = fold_log([] if is_seeded else harness.history, restart_every=1)
    last = to_blocks(harness.history)[-1]
    if is_seeded:
        seed(fold, harness.state, last.index, last.at_ms, last.chain)
    harness.advance(MINUTE)
    for block in to_blocks(harness.history)[last.index :]:
        fold.add(block)
    billed = totals(
        Reader(fold, 2 * MINUTE), "allocated", PATH, from_ms=MINUTE, until_ms=2 * MINUTE
    )
    assert {path[-1]: total for path, total in billed.items()} == {payer: 4 * seconds * SECOND}
    assert_balanced(harness.history, SECOND, 2 * MINUTE)


def test_sharer_pays_for_a_draw_that_is_granted_in_the_cancelling_entry():
    shared = reserve("owner", cpu=8, start_ms=0, duration_ms=HOUR, shared_with=("a",))
    harness = Harness(node("n", cpu=8), quota("a"), shared)
    harness.submit_at(MINUTE, allocate(cpu=4), CancelReservation(1))
    billed = totals(Reader(fold_log(harness.history), 2 * MINUTE), "allocated", PATH)
    assert {path[-1]: total for path, total in billed.items()} == {"a": 4 * MINUTE}
