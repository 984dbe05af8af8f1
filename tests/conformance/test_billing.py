"""Billing compared with the examples in Slurm's tres.shtml and reservations.shtml."""

import pytest

from raftalloc.analytics.ledger import RESERVED
from raftalloc.analytics.rates import MAX, MAX_GPU, MODES, SUM, Rates, to_micros
from raftalloc.core.model.events import (
    Event,
    EventRecord,
    NodeRegistered,
    QuotaSet,
    ReservationEnded,
    ReservationMade,
    ReservationOpened,
)
from tests.analytics.reference_ledger import Ledger

PICO = 10**12
WEIGHTS = {
    ("cpu", ""): PICO,
    ("memory", ""): PICO // 4,
    ("gpu", ""): 2 * PICO,
    ("api_quota.licence", ""): PICO * 3 // 2,
}


def to_billing_units(scaled_cost):
    """Convert the result of `Rates.bill` to whole billing units per hour, truncating like Slurm."""
    return to_micros(scaled_cost * 3_600_000) // 1_000_000


def parts(cpu: int, memory_gb: int, gpu: int = 0, licences: int = 0) -> list[tuple[str, str, int]]:
    given = (
        ("cpu", "", 1000 * cpu),
        ("memory", "", 1024 * memory_gb),
        ("gpu", "", 1000 * gpu),
        ("api_quota.licence", "", 1000 * licences),
    )
    return [part for part in given if part[2]]


@pytest.mark.parametrize(
    ("mode", "demand", "billing"),
    [
        (SUM, parts(1, 8), 3),
        (SUM, parts(1, 8, licences=1), 4),  # 4.5, rounded down
        (SUM, parts(1, 10, licences=1), 5),
        (MAX, parts(1, 8), 2),
        (MAX_GPU, parts(1, 8), 2),
        (MAX_GPU, parts(1, 8, gpu=1), 4),  # the page prints 3.0; its own formula gives 4
    ],
)
def test_slurm_billing_modes(mode: str, demand: list, billing: int):
    assert to_billing_units(Rates(WEIGHTS, mode).bill(demand)) == billing


@pytest.mark.parametrize(
    ("cpu", "memory_gb", "hundredths"), [(1, 60, 1600), (16, 1, 1625), (16, 60, 3100)]
)
def test_slurm_bills_only_the_allocated_part_of_a_node(cpu: int, memory_gb: int, hundredths: int):
    hundredfold = {key: 100 * rate for key, rate in WEIGHTS.items()}
    assert to_billing_units(Rates(hundredfold, SUM).bill(parts(cpu, memory_gb))) == hundredths


def test_slurm_unused_reservation_is_split_between_its_users():
    ledger = Ledger("agent_type", from_ms=0)
    made = ReservationMade(
        7, "planner", "shared", "w", "local", 2, (("cpu", 3001),), "n1", ("n1",), (), 1000, 2001
    )
    set_up: list[Event] = [
        NodeRegistered("n1", False, (("cpu", 8000),), (), (), static=True),
        *(QuotaSet(name, parent, ()) for name, parent in (("shared", "root"), ("alice", "shared"), ("bob", "shared"))),
        made,
    ]  # fmt: skip
    history: tuple[tuple[int, list[Event]], ...] = (
        (0, set_up),
        (1000, [ReservationOpened(7)]),
        (2001, [ReservationEnded(7, "COMPLETED", "planner", "w")]),
    )
    for at_ms, events in history:
        ledger.add(at_ms, [EventRecord(event, -1) for event in events])
    ledger.close(3000)
    held = {line.group: line.unit_ms for line in ledger.lines() if line.account == RESERVED}
    # An odd number of units: one of them pays one unit more, and nothing is lost.
    assert held == {"alice": (3001 * 1001 + 1) // 2, "bob": 3001 * 1001 // 2}
    assert sum(held.values()) == 3001 * 1001
    assert ledger.discrepancies() == {}


def test_node_class_rate_applies_in_every_mode():
    rates = {("cpu", ""): PICO, ("cpu", "big"): 5 * PICO}
    for mode in MODES:
        assert to_billing_units(Rates(rates, mode).bill([("cpu", "big", 1000)])) == 5
        assert to_billing_units(Rates(rates, mode).bill([("cpu", "small", 1000)])) == 1
