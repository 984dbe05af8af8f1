"""A node `n` whose cards are watched, and the requests, losses and reports on it."""

from raftalloc.core.model.commands import Terminate
from raftalloc.core.model.fleet.cards import CardFill, ReportCards
from raftalloc.core.model.scheduling.former_grants import NamedGrant
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

VALID_MS = 600_000
HOUR_MS = 3_600_000
PYTHON = "process 7 (python)"


def reading(harness, *units, age_ms=0):
    cards = tuple(CardFill(n, each, PYTHON if each else "") for n, each in enumerate(units))
    return ReportCards("n", cards, harness.now_ms - age_ms, VALID_MS)


def report(harness, *units, age_ms=0):
    harness.submit(reading(harness, *units, age_ms=age_ms))


def watched(*setup, cards=1, oracle=True, **options):
    harness = Harness(node("n", ("T4",) * cards, cpu=4_000), *setup, oracle=oracle, **options)
    report(harness, *[0] * cards)
    return harness


def ask(harness, agent, **settings):
    harness.submit(allocate(agent, **{"gpu": 1_000, "wait_ms": HOUR_MS} | settings))
    return harness.state.next_id - 1


def holders(harness):
    return [grant.agent_id for grant in harness.live_grants()]


def take_away(harness, agent="old", **settings):
    harness.submit(Terminate(ask(harness, agent, **settings), "test"))


def name(harness, allocation_id):
    row, get = harness.state.allocations.row(allocation_id), harness.state.allocations.get
    return (NamedGrant(allocation_id, get(row, "token"), get(row, "granted_ms")),)


def lose(harness, **settings):
    lost = name(harness, ask(harness, "worker", duration_ms=1_000, **settings))
    harness.advance(1_000)
    return lost
