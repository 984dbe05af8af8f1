"""Check the reference ledger against the state, and reports against that ledger."""

from collections import Counter

from raftalloc.analytics.ledger import GROUPINGS, IDLE, KIND, NODE, OUT_OF_SERVICE, RESERVED, USED
from raftalloc.analytics.rates import MAX, MAX_GPU, SUM, Rates
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.report import build_report
from raftalloc.core.codec import entries
from raftalloc.core.machine import fold
from raftalloc.core.model.events import (
    LeaderTook,
)
from raftalloc.core.state.root import State
from raftalloc.values.groupings import DAY
from tests.analytics.reference_ledger import Ledger, open_ledger
from tests.analytics.rollups.support import replay_ledger

PRICES = {("cpu", ""): 3 * 10**12, ("memory", ""): 10**12, ("gpu", ""): 7 * 10**12}

LEDGER_GROUPINGS = [by for by in GROUPINGS if by != DAY]
"""The reference ledger has no calendar. Days are checked in `test_two_groupings`."""


def totals_from_states(log, from_ms: int, until_ms: int) -> Counter:
    """Compute (account, kind) -> unit-ms independently, from the state after each entry."""
    totals: Counter = Counter()
    state, at_ms = State.genesis(), 0
    for index, (entry, records) in enumerate(log, 1):
        add_span(totals, state, max(at_ms, from_ms), min(entry.at_ms, until_ms))
        fold(state, records, index=index, at_ms=entry.at_ms)
        at_ms = max(at_ms, entry.at_ms)
    add_span(totals, state, max(at_ms, from_ms), until_ms)
    return Counter({key: total for key, total in totals.items() if total})


def add_span(totals: Counter, state: State, from_ms: int, to_ms: int) -> None:
    if to_ms <= from_ms:
        return
    matrix = state.fleet.matrix
    for row in state.fleet.rows_in_order():
        for column, kind in enumerate(state.kinds.names):
            capacity, used = int(matrix.capacity[row, column]), int(matrix.used[row, column])
            held = int(matrix.held[row, column])
            free = capacity - used - held
            ready = state.fleet.is_ready[row]
            for account, amount in (
                ("capacity", capacity), (USED, used), (RESERVED, held), ("overdrawn", max(0, -free)),
                (IDLE if ready else OUT_OF_SERVICE, max(0, free)),
            ):  # fmt: skip
                totals[account, kind] += amount * (to_ms - from_ms)


def build_ledger(log, by: str, from_ms: int, until_ms: int, level: int = 1) -> Ledger:
    """Build a ledger from the state at `from_ms` and the events up to `until_ms`."""
    state = State.genesis()
    rest = list(enumerate(log, 1))
    while rest and rest[0][1][0].at_ms <= from_ms:
        index, (entry, records) = rest.pop(0)
        fold(state, records, index=index, at_ms=entry.at_ms)
    ledger = Ledger(by, from_ms=from_ms, level=level)
    open_ledger(ledger, entries.decode_state(entries.encode_state(state)))
    for _, (entry, records) in rest:
        if entry.at_ms <= until_ms:
            ledger.add(entry.at_ms, records)
    ledger.close(until_ms)
    return ledger


def without_leader_changes(log):
    """Drop the events after which a ledger, unlike the state, stops counting overdue work."""
    return [
        (entry, [each for each in records if type(each.event) is not LeaderTook])
        for entry, records in log
    ]


def assert_balanced(log, from_ms: int, until_ms: int) -> None:
    expected = totals_from_states(log, from_ms, until_ms)
    for by in LEDGER_GROUPINGS:
        ledger = build_ledger(without_leader_changes(log), by, from_ms, until_ms)
        assert ledger.discrepancies() == {}
        found = Counter({("capacity", kind): units for kind, units in ledger.capacity.items()})
        found.update({("overdrawn", kind): units for kind, units in ledger.overdrawn.items()})
        for line in ledger.lines():
            found[line.account, line.kind] += line.unit_ms
        assert Counter({key: total for key, total in found.items() if total}) == expected, by


def assert_reports_match(log, reader: Reader, spans) -> None:
    for number, (from_ms, until_ms) in enumerate(spans):
        for by in LEDGER_GROUPINGS:
            mode = SUM if by in (KIND, NODE) else (MAX, SUM, MAX_GPU)[number % 3]
            rates, level = Rates(PRICES, mode), 1 + number % 2
            expected = replay_ledger(log, by, from_ms, until_ms, level=level, rates=rates)
            report = build_report(reader, by, from_ms, until_ms, level=level, rates=rates)
            assert report.lines == expected.lines(), (by, from_ms, until_ms)
            assert +Counter(report.costs) == +Counter(expected.costs()), (by, mode)
            assert report.capacity == +expected.capacity
            assert report.overdrawn == +expected.overdrawn
