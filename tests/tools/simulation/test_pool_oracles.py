"""The checks of the pool and reservation oracles that no mutant reaches first."""

from collections import Counter
from types import SimpleNamespace

import pytest

from raftalloc.core.model import events as ev
from raftalloc.core.model.commands import LOW, CommandEnvelope
from raftalloc.core.model.fleet.pools import ORDERED, PoolNodeChanged, PoolSet
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_WORKFLOW_END,
    FireTrigger,
    ReservationTriggered,
)
from tools.simulation.oracles.pools import OrderOracle, PoolOracle
from tools.simulation.oracles.templates import OUTAGE_MS, STALLED_MS
from tools.simulation.oracles.violation import Violation

CPU = (("cpu", 1_000),)
OWNER = ("ann", "audit", "w", "", LOW, CPU)
NODE = ev.NodeRegistered("n", False, CPU, (), (("pool", "secure"),), True)
FIRED = ReservationTriggered(1, "", "ann", "w")
OPENED = ev.ReservationOpened(2)


def template(**fields):
    return ev.ReservationDefined(1, *OWNER, 0, 1_000, **fields)


def booking(reservation_id=2, **fields):
    return ev.ReservationMade(reservation_id, *OWNER, "n", ("n",), (), 100, 200, **fields)


def entry(*events, at_ms=0, fired=None):
    """With `fired`, the entry has a call of the trigger `alarm` that reports this count."""
    has_call = fired is not None
    return SimpleNamespace(
        index=1,
        at_ms=at_ms,
        events=[ev.EventRecord(event, 0) for event in events],
        commands=[CommandEnvelope(FireTrigger("alarm"))] * has_call,
        outcomes=[Outcome(DONE, 1, fired)] * has_call,
    )


ARMED = entry(template(trigger="alarm"))
HISTORIES = {
    "fires again": [ARMED, entry(FIRED, fired=1), entry(FIRED, fired=1)],
    "does not fire 1": [ARMED, entry(fired=0)],
    "without a cause": [entry(template(trigger="w", trigger_on=ON_WORKFLOW_END)), entry(FIRED)],
    "booked more often": [
        ARMED,
        entry(FIRED, booking(template_id=1), fired=1),
        entry(booking(3, template_id=1)),
    ],
    "is not extended": [
        entry(template(cron="*")),
        *(entry(at_ms=at_ms) for at_ms in range(0, STALLED_MS + OUTAGE_MS + 1, OUTAGE_MS)),
    ],
    "misses an edge": [entry(booking()), entry(at_ms=100)],
    "ends early": [
        entry(NODE, booking(), OPENED, at_ms=100),
        entry(ev.ReservationEnded(2, ev.COMPLETED, "ann", "w"), at_ms=199),
    ],
    "loses n": [entry(booking()), entry(ev.ReservationAtRisk(2, ev.OVERBOOKED, "ann", "w", "n"))],
    "is in pool secure": [entry(NODE, booking()), entry(PoolSet("secure", 1, 0, ("risk",)))],
}


@pytest.mark.parametrize("message", HISTORIES)
def test_only_the_last_entry_is_a_violation(message):
    oracle = PoolOracle(Counter())
    *valid, last = HISTORIES[message]
    for each in valid:
        oracle.on_entry(each)
    with pytest.raises(Violation, match=message):
        oracle.on_entry(last)


@pytest.mark.parametrize(("node_id", "message"), [("a", "ordered twice"), ("b", "maximum")])
def test_duplicate_or_excess_order_is_a_violation(node_id, message):
    oracle, pool = OrderOracle(Counter()), PoolSet("burst", 1, max_nodes=1)
    oracle.observe(PoolNodeChanged("a", "burst", 1, ORDERED), pool, waiting=9)
    with pytest.raises(Violation, match=message):
        oracle.observe(PoolNodeChanged(node_id, "burst", 2, ORDERED), pool, waiting=9)
