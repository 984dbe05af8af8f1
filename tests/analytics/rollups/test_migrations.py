"""Reports count a migration's resources as the state's own usage does."""

from collections import Counter

import pytest

from raftalloc.analytics.ledger import USED
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.frames import pack, unpack
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.seeding import seed
from raftalloc.core import machine
from raftalloc.core.model.commands import Drain, Migrate, Resize, SwitchRules
from raftalloc.core.model.events import Granted
from raftalloc.core.state.root import RULES_VERSION, State
from tests.analytics.ledger_checks import assert_balanced, assert_reports_match, totals_from_states
from tests.analytics.rollups.history_checks import assert_history_adds_up
from tests.analytics.rollups.support import NO_LIMITS, fold_log, to_blocks, totals
from tests.core.support.commands import allocate, node, provider, reserve
from tests.core.support.harness import Harness
from tests.marks import slow_after_first
from tools.support.memory_chunks import MemoryChunks

SHARED = "db_connections"
UNTIL_MS = 20_000
SCENARIOS = {
    "unfinished": ["migrate 1"],
    "completed": ["migrate 1", "release 1", "release 2"],
    "undone": ["migrate 1", "release 2", "release 1"],
    "one entry": ["migrate 1", "release 1 2"],
    "chained": ["migrate 1", "release 1", "migrate 2", "release 2"],
    "retried": ["migrate 1", "release 2", "resize 1 7", "migrate 1", "release 1", "resize 3 2"],
    "rules raised": ["migrate 1", "raise", "release 1"],
}


def run(scenario: str, rules: int = RULES_VERSION):
    """Return the log of a scenario, with one step a second."""
    fleet = node("n1", cpu=8), node("n2", cpu=8), provider("db", db_connections=20)
    cluster = Harness(*fleet, allocate(cpu=2, db_connections=5), rules=rules, replicas=None)
    for action, *words in map(str.split, SCENARIOS[scenario]):
        numbers = list(map(int, words))
        cluster.advance(1000)
        if action == "migrate":
            outcome = cluster.submit(Migrate(*numbers))
        elif action == "release":
            outcome = cluster.release(*numbers)
        elif action == "resize":
            token = cluster.events(Granted)[numbers[0] - 1].token
            demand = ("cpu", 2), (SHARED, numbers[1])
            outcome = cluster.submit(Resize(numbers[0], token, agent_id="a", demand=demand))
        else:
            outcome = cluster.submit(SwitchRules(RULES_VERSION))
        assert outcome.rejection is None
    return cluster.history


def assert_usage_matches(fold: Fold, log, from_ms: int) -> None:
    states = totals_from_states(log, from_ms, UNTIL_MS)
    used = Counter({kind: total for (account, kind), total in states.items() if account == USED})
    reader = Reader(fold, UNTIL_MS)
    assert totals(reader, "allocated", "kind", from_ms=from_ms, until_ms=UNTIL_MS) == used


@pytest.mark.parametrize("restart_every", slow_after_first([1, 0]))
@pytest.mark.parametrize("rules", slow_after_first([RULES_VERSION, 1]))
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_reports_equal_the_usage_of_the_state(scenario: str, rules: int, restart_every: int):
    log = run(scenario, rules)
    fold = fold_log(log, restart_every=restart_every)
    assert_usage_matches(fold, log, 1)
    assert_reports_match(log, Reader(fold, UNTIL_MS), [(1, UNTIL_MS), (2500, UNTIL_MS)])
    assert_balanced(log, 2500, UNTIL_MS)


@pytest.mark.parametrize("rules", slow_after_first([RULES_VERSION, 1]))
@pytest.mark.parametrize("scenario", slow_after_first(SCENARIOS))
def test_a_seeded_fold_equals_the_usage_of_the_state(scenario: str, rules: int):
    log, state = run(scenario, rules), State.genesis()
    blocks = to_blocks(log)
    for block, (_, records) in zip(blocks, log, strict=True):
        machine.fold(state, records, index=block.index, at_ms=block.at_ms)
        for fold in (fold_log([]), fold_log(log[: block.index])):
            fold.flush()
            seed(fold, state, block.index, block.at_ms, block.chain)
            for later in blocks[block.index :]:
                fold.add(later)
            assert_usage_matches(fold, log, block.at_ms)


@pytest.mark.parametrize("owner", ["team", "agent_type", "agent"])
@pytest.mark.parametrize(
    ("scenario", "rules", "billed_ms", "ownerless_ms"),
    [
        ("completed", RULES_VERSION, 3000, 1000),
        ("undone", RULES_VERSION, 3000, 1000),
        ("chained", RULES_VERSION, None, 2000),
        ("completed", 12, 4000, 0),
        ("rules raised", 12, None, 1000),
    ],
)
def test_overlap_is_billed_to_no_one_from_rules_13(scenario, rules, billed_ms, ownerless_ms, owner):
    reader = Reader(fold_log(run(scenario, rules), restart_every=1), UNTIL_MS)
    used = Counter(totals(reader, "allocated", owner, "kind", from_ms=1, until_ms=UNTIL_MS))
    assert (used.pop(("", "cpu"), 0), used["", SHARED]) == (2 * ownerless_ms, 0)
    if billed_ms:
        assert [total for (_, kind), total in used.items() if kind == "cpu"] == [2 * billed_ms]


@pytest.mark.parametrize("scenario", ["unfinished", "completed"])
def test_a_fold_seeded_during_a_migration_bills_the_overlap_to_no_one(scenario: str):
    log, state = run(scenario), State.genesis()
    blocks, seeded = to_blocks(log), fold_log([])
    for block, (_, records) in zip(blocks, log, strict=True):
        machine.fold(state, records, index=block.index, at_ms=block.at_ms)
        if any(getattr(each.event, "replaces", 0) for each in records):
            break
    seed(seeded, state, block.index, block.at_ms, block.chain)
    for later in blocks[block.index :]:
        seeded.add(later)
    span = {"from_ms": block.at_ms, "until_ms": UNTIL_MS}
    found, expected = (
        totals(Reader(each, UNTIL_MS), "allocated", "team", "kind", **span)
        for each in (seeded, fold_log(log))
    )
    assert found == expected
    assert found["", "cpu"]


def test_history_keeps_the_full_demand():
    fold = fold_log(run("unfinished"), restart_every=1)
    assert fold.allocations.history().decode("demand") == [(("cpu", 2), (SHARED, 5))] * 2


def test_peaks_count_a_shared_amount_once():
    fold = fold_log(run("chained"))
    fold.review()
    peaks = {(kind, peak) for (kind, _, _), peak in fold.capacity.allocated.since(0).items()}
    assert peaks == {("cpu", 4), (SHARED, 5)}


def test_a_released_checkpoint_takes_back_the_amounts_that_it_counted():
    log, store = run("completed", rules=1), MemoryChunks()
    fold = Fold(store, NO_LIMITS)
    for block in to_blocks(log):
        fold.add(block)
        saved = unpack(fold.save())
        del saved["migrations"]
        fold = Fold(store, NO_LIMITS, pack(saved))
    assert_usage_matches(fold, log, 1)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_history_of_a_migration_adds_up(scenario: str):
    log = run(scenario)
    assert_history_adds_up(log, 1, UNTIL_MS, fold_log(log))


@pytest.mark.parametrize(
    ("rules", "billed"), [(RULES_VERSION, 6 * 3000), (13, 6 * 3000 - 2 * 1000)]
)
def test_window_is_billed_in_full_while_its_draw_migrates(rules, billed):
    cluster = Harness(node("n1", cpu=8), rules=rules, replicas=None)
    start_ms = cluster.now_ms
    window = cluster.submit(reserve(cpu=6, start_ms=start_ms, duration_ms=3000)).subject
    draw = cluster.submit(allocate(cpu=2, reservation_id=window)).subject
    cluster.submit(node("n2", cpu=8), Drain("n1", moves=True))
    cluster.advance(1000)
    cluster.release(draw)
    cluster.advance(2000)
    reader = Reader(fold_log(cluster.history, restart_every=1), UNTIL_MS)
    period = {"from_ms": 1, "until_ms": UNTIL_MS}
    parts = (totals(reader, name, "agent_type", **period) for name in ("allocated", "reserved"))
    assert sum(each["a"] for each in parts) == billed
    assert_reports_match(cluster.history, reader, [(1, UNTIL_MS)])
