"""A cordoned card keeps its holder and takes nothing new."""

import pytest

from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import (
    HIGH,
    LOW,
    LOWER_PRIORITY,
    Cordon,
    Origin,
    SetQueue,
    Uncordon,
)
from raftalloc.core.model.events import (
    Ended,
    Granted,
    Preempting,
    ReservationAtRisk,
    ReservationMoved,
    ReservationOpened,
)
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.model.fleet.node_layers import CLUSTER_ATTRIBUTE
from raftalloc.core.model.records import DONE, QUEUED, REJECTED
from raftalloc.core.model.required_rules import required_rules
from raftalloc.core.model.rules import RULES_13, RULES_14
from raftalloc.core.query import views
from raftalloc.core.query.card_cordons import CARD_CORDONED, notes_after_uncordon
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.core.query.unready_nodes import unready_for_request
from raftalloc.core.state.fleet.card_cordons import ABSENT_MAX
from raftalloc.server.convert.node_columns import build_page
from tests.core.support.cards import HOUR_MS, ask, holders, lose, take_away, watched
from tests.core.support.commands import allocate, code_of, node, reserve
from tests.core.support.harness import Harness


def box(cards=2, node_id="n", **settings):
    return node(node_id, ("T4",) * cards, cpu=4_000, **settings)


def machine(indices, uuids):
    attributes = ("gpu.indices", ",".join(indices)), ("gpu.uuids.0", ",".join(uuids))
    return box(len(indices), attributes=attributes)


def cards_of(harness):
    return {
        each.agent_id: [int(card) for card, _ in each.devices] for each in harness.live_grants()
    }


def resize(harness, allocation_id, gpu):
    token = harness.state.allocations.get(harness.state.allocations.row(allocation_id), "token")
    return harness.submit(commands.Resize(allocation_id, token, "old", (("gpu", gpu),)))


def test_holder_runs_on_and_the_other_cards_stay_usable():
    harness = Harness(box(3))
    old = ask(harness, "old")
    harness.submit(Cordon("n", "0"))
    ask(harness, "two", gpu=2_000)
    ask(harness, "next")
    assert cards_of(harness) == {"old": [0], "two": [1, 2]}
    harness.release(old)
    assert holders(harness) == ["two"]
    harness.submit(Uncordon("n"))
    assert holders(harness) == ["two"]
    harness.submit(Uncordon("n", "0"))
    assert cards_of(harness)["next"] == [0]


def test_repeated_commands_record_nothing():
    harness = Harness(box())
    harness.submit(*[Cordon("n", "1")] * 2, *[Uncordon("n", "1")] * 2)
    assert harness.events(CardCordoned, CardUncordoned) == [
        CardCordoned("n", "1"),
        CardUncordoned("n", "1"),
    ]


def test_share_can_shrink_but_the_rest_of_its_card_is_not_granted():
    harness = Harness(box(1), oracle=False)
    old = ask(harness, "old", gpu=500)
    harness.submit(Cordon("n", "0"))
    assert harness.submit(allocate("new", gpu=100, wait_ms=HOUR_MS)).status == QUEUED
    assert resize(harness, old, 600).status == REJECTED
    assert resize(harness, old, 400).status != REJECTED
    assert holders(harness) == ["old"]


def test_resize_and_migration_pass_over_the_card():
    harness = Harness(box(3), oracle=False)
    old = ask(harness, "old")
    harness.submit(Cordon("n", "1"), box(1, "other"), Cordon("other", "0"))
    assert resize(harness, old, 3_000).status == REJECTED
    assert harness.submit(commands.Migrate(old)).status == REJECTED
    resize(harness, old, 2_000)
    assert harness.state.allocations.devices(harness.state.allocations.row(old)) == [0, 2]


def test_holder_extends_its_run_past_a_reservation_of_another_card():
    harness = Harness(box(), oracle=False)
    old = ask(harness, "old", duration_ms=HOUR_MS)
    harness.submit(Cordon("n", "0"))
    harness.submit(reserve("r", gpu=1_000, start_ms=2 * HOUR_MS, duration_ms=HOUR_MS))
    (grant,) = harness.live_grants()
    outcome = harness.submit(commands.Renew(old, grant.token, "old", extension_ms=3 * HOUR_MS))
    assert outcome.status != REJECTED
    harness.advance(3 * HOUR_MS)
    assert holders(harness) == ["old"]


@pytest.mark.parametrize("is_notified", [False, True])
def test_nobody_is_preempted_for_the_card(is_notified):
    harness = Harness(box(1), SetQueue(preemption=LOWER_PRIORITY), oracle=False)
    ask(harness, "old", priority=LOW)
    if is_notified:
        ask(harness, "new", priority=HIGH)
        while not harness.events(Preempting):
            harness.advance(5_000)
    harness.submit(Cordon("n", "0"))
    ask(harness, "newer", priority=HIGH)
    harness.advance(600_000)
    assert len(harness.events(Preempting)) == is_notified
    assert holders(harness) == ["old"]


@pytest.mark.parametrize("duration_ms", [0, 60_000])
@pytest.mark.parametrize("waited_ms", [0, 6 * HOUR_MS])
def test_request_for_every_card_waits_and_keeps_none_from_others(duration_ms, waited_ms):
    harness = Harness(box(), oracle=False)
    old = ask(harness, "old", duration_ms=duration_ms and 7 * HOUR_MS)
    big = ask(harness, "big", gpu=2_000, priority=HIGH, wait_ms=100 * HOUR_MS)
    harness.advance(waited_ms)
    harness.submit(Cordon("n", "1"))
    harness.release(old)
    harness.advance(12 * HOUR_MS)
    small = ask(harness, "small", priority=LOW)
    assert holders(harness) == ["small"]
    blockers = explain_pending(harness.state, big).blockers
    assert [each.message for each in blockers if each.code == CARD_CORDONED] == [
        "GPU 1 of node n is cordoned"
    ]
    harness.release(small)
    harness.submit(Uncordon("n", "1"))
    assert holders(harness) == ["big"]


def test_reservation_leaves_the_card_or_is_at_risk():
    harness = Harness(box(), oracle=False)
    booked = harness.submit(reserve("r", gpu=1_000, start_ms=HOUR_MS, duration_ms=HOUR_MS)).subject
    harness.submit(Cordon("n", "0"))
    assert harness.values(ReservationMoved, "devices") == [(("1", 1_000),)]
    harness.submit(Cordon("n", "1"))
    assert len(harness.events(ReservationAtRisk)) == 1
    harness.advance(HOUR_MS)
    ask(harness, "r", reservation_id=booked)
    assert holders(harness) == []
    harness.submit(Uncordon("n", "0"))
    assert not harness.state.reservations.at_risk
    assert cards_of(harness) == {"r": [0]}


def test_draw_runs_on_when_its_reservation_leaves_the_card():
    harness = Harness(box(), oracle=False)
    booked = harness.submit(reserve("r", gpu=1_000, start_ms=0, duration_ms=HOUR_MS)).subject
    ask(harness, "r", gpu=500, reservation_id=booked)
    harness.submit(Cordon("n", "0"))
    ask(harness, "r", gpu=500, reservation_id=booked)
    assert harness.values(Granted, "devices") == [(("0", 500),), (("1", 500),)]
    assert not harness.events(Ended, Preempting)


def test_node_is_not_reserved_whole_but_has_its_maintenance():
    harness = Harness(box(), Cordon("n", "0"), oracle=False)
    whole = reserve("r", start_ms=HOUR_MS, duration_ms=HOUR_MS, nodes=1)
    assert harness.submit(whole).status == REJECTED
    harness.submit(commands.Drain("n", 0, start_ms=HOUR_MS, duration_ms=HOUR_MS))
    harness.advance(3 * HOUR_MS)
    assert len(harness.events(ReservationOpened)) == 1
    ask(harness, "new")
    assert cards_of(harness) == {"new": [1]}


def test_cordon_follows_the_uuid_through_registrations():
    harness = Harness(machine("23", "ab"), oracle=False)
    harness.submit(Cordon("n", "3"))
    fleet = harness.state.fleet
    for indices, uuids, devices in (("01", "ba", (0,)), ("0", "a", ()), ("013", "acb", (2,))):
        harness.submit(machine(indices, uuids))
        assert fleet.cordoned_devices(0) == devices
    harness.submit(Uncordon("n", "3"))
    assert not fleet.card_cordons


def test_cordons_of_absent_cards_are_limited_and_go_with_the_node():
    harness = Harness(oracle=False)
    for number in range(ABSENT_MAX + 5):
        harness.submit(machine("0", [f"u{number}"]), Cordon("n", "0"))
    assert len(harness.state.fleet.card_cordons[0].records) == ABSENT_MAX + 1
    harness.submit(commands.RemoveNode("n"))
    assert not harness.state.fleet.card_cordons


@pytest.mark.parametrize("command", [Cordon, Uncordon])
def test_unknown_cards_and_kubernetes_nodes_are_refused(command):
    harness = Harness(machine("23", "ab"), box(1, "k", attributes=((CLUSTER_ATTRIBUTE, "c"),)))
    assert code_of(harness.submit(command("nobody", "0"))) == rejections.UNKNOWN_NODE
    for node_id, code in (("n", rejections.UNKNOWN_NODE), ("k", rejections.NODE_STATE)):
        outcome = harness.submit(command(node_id, "0"))
        assert (code_of(outcome), outcome.rejection.field) == (code, "gpu")
    assert required_rules(command("n", "0")) == RULES_14
    assert required_rules(command("n")) == RULES_13


def test_only_a_named_card_returns_while_it_is_withheld():
    harness = watched(cards=2, oracle=False)
    take_away(harness, gpu=2_000)
    ask(harness, "new")
    harness.submit(Cordon("n"), Uncordon("n"), Uncordon("n"))
    assert holders(harness) == []
    assert notes_after_uncordon(harness.state, "n", "", 0)[1] == (
        "GPU 1 stays out of service; `raftalloc node uncordon n --gpu 1` returns it"
    )
    outcome = harness.submit(Uncordon("n", "1"))
    assert (outcome.status, outcome.count) == (DONE, 1_000)
    assert cards_of(harness) == {"new": [1]}
    assert harness.state.fleet.closed_devices(0) == [0]


def test_former_holder_does_not_regain_a_cordoned_card():
    harness = watched(oracle=False)
    lost = lose(harness)
    harness.submit(Cordon("n", "0"))
    ask(harness, "worker", lost_grants=lost)
    assert holders(harness) == []
    harness.submit(Uncordon("n", "0"))
    assert holders(harness) == ["worker"]


def test_refusal_advises_a_plain_uncordon_only_if_that_frees_a_card():
    harness = Harness(box(1), Cordon("n"), oracle=False)
    request = to_queued(harness.state, allocate(gpu=1_000), Origin())
    assert unready_for_request(harness.state, request)
    harness.submit(Cordon("n", "0"))
    assert not unready_for_request(harness.state, request)


def test_plain_uncordon_returns_the_cards_under_rules_13():
    harness = watched(oracle=False, rules=RULES_13)
    take_away(harness)
    ask(harness, "new")
    harness.submit(Uncordon("n"))
    assert holders(harness) == ["new"]


def test_views_count_cordoned_and_withheld_cards_as_out_of_service():
    harness = watched(cards=4, oracle=False)
    take_away(harness, gpu=2_000)
    ask(harness, "share", gpu=250)
    harness.submit(Cordon("n", "1"), Cordon("n", "2"))
    state = harness.state
    record = views.node(state, "n")
    assert (record.held, record.out_of_service) == ((), (("gpu", 2_750),))
    (use,) = (each for each in views.utilization(state).kinds if each.kind == "gpu")
    assert (use.used, use.held, use.out_of_service, use.available) == (250, 0, 2_750, 1_000)
    columns = build_page(state, [0], 10).columns
    (total,) = columns.gpus
    assert (total.allocated, total.reserved, total.out_of_service, total.free) == (0, 0, 3, 1)
    assert columns.out_of_service_count == [3]
    assert not any(any(kind.reserved) for kind in columns.kinds)
