"""A card that was taken away is granted again only when it is free."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import fleet_pb2
from raftalloc.core.access.scope import Scope
from raftalloc.core.access.tenant_events import visible_event
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.model import commands
from raftalloc.core.model.commands import HIGH, LOW, LOWER_PRIORITY, SetQueue, Terminate, Uncordon
from raftalloc.core.model.events import Ended, Granted, Preempting
from raftalloc.core.model.fleet.cards import CardFill, CardsWatched
from raftalloc.core.model.fleet.node_layers import CLUSTER_ATTRIBUTE
from raftalloc.core.model.rules import RULES_12
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.core.query.withheld_cards import CARD_WITHHELD
from raftalloc.core.scheduler.backfill.withheld_cards import REPORT_WAIT_MS
from raftalloc.server.convert.explain import for_pending
from raftalloc.server.servicers.fleet import FleetServicer
from raftalloc.service.leader.card_reports import CardReports
from raftalloc.service.reads.forecast import forecast
from raftalloc.telemetry.state_gauges import TABLES
from tests.core.support.cards import (
    HOUR_MS,
    PYTHON,
    VALID_MS,
    ask,
    holders,
    reading,
    report,
    take_away,
    watched,
)
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import Harness

ENDS = {
    "TERMINATED": ({}, lambda old: [Terminate(old, "test", grace_ms=5_000)]),
    "LEASE_EXPIRED": ({"lease_ttl_ms": 5_000}, lambda _: []),
    "DURATION_ENDED": ({"duration_ms": 5_000}, lambda _: []),
    "PREEMPTED": ({"priority": LOW}, lambda _: [SetQueue(preemption=LOWER_PRIORITY)]),
    "DRAINED": ({}, lambda _: [commands.Drain("n", 6_000)]),
}


@pytest.mark.parametrize("reason", ENDS)
def test_card_is_withheld_until_a_report_shows_it_free(reason):
    settings, causes = ENDS[reason]
    harness = watched(oracle=reason != "TERMINATED")
    old = ask(harness, "old", **settings)
    ask(harness, "new", priority=HIGH if reason == "PREEMPTED" else commands.MEDIUM)
    harness.submit(*causes(old), commands.Tick())
    harness.advance(300_000)
    assert harness.values(Ended, "reason") == [reason]
    if reason == "DRAINED":
        harness.submit(Uncordon("n"))
    report(harness, 830)
    assert holders(harness) == []
    report(harness, 0)
    assert holders(harness) == ["new"]


def test_released_card_is_granted_at_once():
    harness = watched()
    old = ask(harness, "old")
    ask(harness, "new")
    report(harness, 830)
    harness.release(old)
    assert holders(harness) == ["new"]


@pytest.mark.parametrize("is_finished", [True, False])
def test_migration_withholds_the_card_only_at_its_deadline(is_finished):
    harness = watched(oracle=False)
    old = ask(harness, "old")
    harness.submit(node("other", ("T4",)), commands.Migrate(old, grace_ms=5_000))
    ask(harness, "new")
    if is_finished:
        harness.release(old)
    harness.advance(5_000)
    assert ("new" in holders(harness)) == is_finished


def test_waiting_job_takes_another_card():
    harness = watched(cards=2, oracle=False)
    take_away(harness)
    ask(harness, "new")
    assert harness.live_grants()[0].devices == (("1", 1_000),)


def test_reading_from_before_the_end_frees_nothing():
    harness = watched(now_ms=10_000, oracle=False)
    take_away(harness)
    ask(harness, "new")
    report(harness, 0, age_ms=1)
    assert holders(harness) == []


def test_share_returns_when_the_memory_fits_the_remaining_shares():
    harness = watched(oracle=False)
    ask(harness, "stays", gpu=400)
    take_away(harness, gpu=400)
    ask(harness, "small", gpu=200)
    ask(harness, "new", gpu=400)
    report(harness, 900)
    assert holders(harness) == ["stays", "small"]
    report(harness, 550)
    assert holders(harness) == ["stays", "small", "new"]


def test_card_returns_when_its_node_stops_reporting():
    harness = watched()
    ask(harness, "old", lease_ttl_ms=5_000)
    ask(harness, "new")
    harness.advance(VALID_MS - 1)
    assert holders(harness) == []
    harness.advance(1)
    assert holders(harness) == ["new"]


def test_card_returns_when_only_other_cards_are_read():
    harness = watched(cards=2, oracle=False)
    ask(harness, "stays")
    take_away(harness)
    ask(harness, "new")
    for expected in ["stays"], ["stays", "new"]:
        harness.advance(VALID_MS // 2)
        report(harness, 830)
        assert holders(harness) == expected


def test_outage_does_not_return_a_card():
    harness = watched(oracle=False)
    take_away(harness)
    harness.submit_at(harness.now_ms + 2 * VALID_MS, commands.TakeLead("r2", 2 * VALID_MS))
    ask(harness, "new")
    assert holders(harness) == []


def test_operator_returns_a_card():
    harness = watched(oracle=False)
    take_away(harness)
    ask(harness, "new")
    harness.submit(Uncordon("n", "0"))
    assert holders(harness) == ["new"]


@pytest.mark.parametrize("case", ["unreported", "kubernetes", "rules 12"])
def test_card_without_a_watch_is_granted_at_once(case):
    attributes = ((CLUSTER_ATTRIBUTE, "c"),) * (case == "kubernetes")
    options = {"rules": RULES_12} if case == "rules 12" else {}
    harness = Harness(node("n", ("T4",), attributes=attributes), **options)
    if case != "unreported":
        report(harness, 830)
    take_away(harness)
    ask(harness, "new")
    assert holders(harness) == ["new"]
    assert not harness.events(CardsWatched)


def test_replaced_card_is_not_withheld():
    harness = watched(oracle=False)
    take_away(harness)
    harness.submit(node("n", ("T4",), attributes=(("gpu.indices", "3"),)))
    ask(harness, "new")
    assert holders(harness) == ["new"]


def test_draw_waits_for_its_reservations_card():
    harness = watched(oracle=False)
    harness.submit(reserve("old", gpu=1_000, start_ms=2_000, duration_ms=HOUR_MS))
    reservation_id = harness.state.next_id - 1
    harness.advance(2_000)
    take_away(harness, reservation_id=reservation_id)
    ask(harness, "old", reservation_id=reservation_id)
    report(harness, 830)
    assert holders(harness) == []
    report(harness, 0)
    assert holders(harness) == ["old"]


def preempt_one_of_two():
    harness = watched(SetQueue(preemption=LOWER_PRIORITY, grace_ms=5_000), cards=2)
    for _ in range(2):
        ask(harness, "old", cpu=2_000, priority=LOW)
    ask(harness, "urgent", cpu=2_000, priority=HIGH)
    harness.submit(allocate("filler", cpu=2_000, wait_ms=HOUR_MS, priority=LOW))
    while not harness.events(Ended):
        harness.advance(1_000)
    return harness


def test_preemptor_keeps_its_claim_until_the_next_report():
    harness = preempt_one_of_two()
    harness.advance(REPORT_WAIT_MS - 2_000)
    assert holders(harness) == ["old"]
    report(harness, 0, 0)
    assert holders(harness) == ["old", "urgent"]
    assert len(harness.events(Preempting)) == 1


def test_preemptor_looks_elsewhere_if_the_card_stays_full():
    harness = preempt_one_of_two()
    report(harness, 830, 830)
    harness.advance(60_000)
    assert [each.agent_id for each in harness.events(Ended)].count("old") == 2


def test_planned_start_keeps_its_other_cards_until_the_next_report():
    harness = watched(cards=2)
    ask(harness, "old", duration_ms=60_000)
    ask(harness, "wide", gpu=2_000, duration_ms=60_000)
    ask(harness, "narrow", duration_ms=HOUR_MS)
    harness.advance(66_000)
    assert holders(harness) == []
    report(harness, 0, 0)
    assert holders(harness) == ["wide"]


def test_leases_that_expire_together_withhold_their_cards():
    harness = watched(cards=16)
    harness.submit(*[allocate("old", gpu=1_000, lease_ttl_ms=5_000)] * 16)
    harness.advance(5_000)
    harness.submit(*[allocate("new", gpu=1_000)] * 16)
    assert len(harness.events(Granted)) == len(harness.events(Ended)) == 16


def test_only_a_cluster_wide_caller_learns_the_process():
    harness = watched(oracle=False)
    take_away(harness)
    waiting = ask(harness, "new")
    report(harness, 830)
    tenant = TenantView(harness.state, Scope(quotas=("new",)), "bob")
    for view, filler in (None, PYTHON), (tenant, "its former holder"):
        blockers = explain_pending(harness.state, waiting, view).blockers
        assert "RESERVED" not in [each.code for each in blockers]
        assert [each.message for each in blockers if each.code == CARD_WITHHELD] == [
            f"GPU 0 of node n is withheld until {filler} has left it"
        ]
    assert visible_event(tenant, harness.events(CardsWatched)[-1], lambda _: True) is None


def test_node_listing_hides_the_process_from_a_tenant():
    harness = watched(oracle=False)
    take_away(harness)
    report(harness, 830)
    servicer = SimpleNamespace(_engine=SimpleNamespace(state=harness.state, index=1))

    def list_card(view):
        call = SimpleNamespace(view=lambda _: view)
        listed = asyncio.run(FleetServicer.ListNodes(servicer, fleet_pb2.ListNodesRequest(), call))
        (card,) = listed.nodes[0].devices
        return card.withheld, card.process

    assert list_card(None) == (1_000, PYTHON)
    assert list_card(TenantView(harness.state, Scope(quotas=("new",)), "bob")) == (1_000, "")


END_PROCESSES = "end the processes that keep 1 GPU withheld on n"


@pytest.mark.parametrize(
    ("held", "asked", "advice"),
    [
        (0, 1, [END_PROCESSES]),
        (1, 1, ["release 1 GPU on n"]),
        (1, 2, ["release 1 GPU on n", END_PROCESSES]),
    ],
)
def test_smallest_change_releases_only_what_is_held(held, asked, advice):
    harness = watched(cards=1 + held, oracle=False)
    take_away(harness)
    for _ in range(held):
        ask(harness, "stays")
    waiting = ask(harness, "new", gpu=1_000 * asked)
    assert [each.message for each in for_pending(harness.state, waiting, 0).changes] == advice


def test_estimate_counts_on_punctual_holders_but_not_on_a_withheld_card():
    harness = watched(cards=2, oracle=False)
    take_away(harness)
    ask(harness, "timed", duration_ms=60_000)
    first, second = ask(harness, "first"), ask(harness, "second")
    found = forecast(harness.state)
    assert found.starts == {first: harness.now_ms + 60_000}
    assert found.estimate(second).unknown


def test_leader_logs_only_reports_that_matter():
    harness, reports = watched(oracle=False), CardReports()

    def is_logged(command):
        reports.record(harness.state, command, harness.now_ms)
        due = reports.pop_due(harness.now_ms / 1000)
        harness.submit(*due, commands.Tick())
        return bool(due)

    assert not is_logged(reading(harness, 830))
    take_away(harness)
    assert is_logged(reading(harness, 830))
    assert not is_logged(reading(harness, 700))
    assert not is_logged(replace(reading(harness), cards=(CardFill(0, 700, "process 8"),)))
    harness.advance(VALID_MS // 2 + 1)
    assert is_logged(reading(harness, 700))
    assert is_logged(reading(harness, 0))


def test_metric_names_the_card_and_the_process():
    harness = watched(oracle=False)
    take_away(harness)
    report(harness, 830)
    (table,) = [each for each in TABLES if "raftalloc_gpu_withheld_seconds" in each.gauges]
    scrape = SimpleNamespace(state=harness.state, now_ms=harness.now_ms + 9_000)
    assert list(table.rows(scrape)) == [(("n", "0", PYTHON), (9,))]


def test_reservation_that_opens_as_a_card_is_withheld_gets_it_after_the_report():
    harness = watched(oracle=False)
    ask(harness, "old", duration_ms=60_000)
    harness.submit(reserve("booker", gpu=1_000, start_ms=61_000, duration_ms=HOUR_MS))
    ask(harness, "booker", reservation_id=harness.state.next_id - 1)
    ask(harness, "other")
    harness.advance(65_000)
    assert holders(harness) == []
    report(harness, 0)
    assert holders(harness) == ["booker"]


def test_withheld_card_gets_no_busy_mark_that_would_outlast_it():
    harness = watched(cards=2, oracle=False)
    take_away(harness)
    harness.submit(commands.MeasureNode("n", (), VALID_MS, busy_devices=0b11))
    assert harness.state.fleet.load_reports.busy_devices == {0: [1]}
