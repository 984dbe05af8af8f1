"""Only the process that lost a grant may have its withheld card again."""

from dataclasses import replace

import pytest

from raftalloc.api.v1 import allocator_pb2, queue_pb2
from raftalloc.core.access.scope import Scope
from raftalloc.core.access.tenant_events import visible_event
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.evolve.former_holders import before_grant
from raftalloc.core.model.commands import (
    BEST_FIT,
    HIGH,
    LOW,
    LOWER_PRIORITY,
    RECLAIM_NOMINAL,
    Cordon,
    Drain,
    Migrate,
    Origin,
    SetQueue,
    Terminate,
    Uncordon,
)
from raftalloc.core.model.events import Ended, Granted, Preempting
from raftalloc.core.model.quantities import FORMER_GRANTS_MAX
from raftalloc.core.model.records import FITS_NOW, GRANTED, REJECTED
from raftalloc.core.model.rules import RULES_13
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    PlacementSpec,
)
from raftalloc.core.query.explanation.explain import explain, explain_pending
from raftalloc.core.scheduler.backfill.withheld_cards import REPORT_WAIT_MS
from raftalloc.core.scheduler.former_holders import CLEANUP_WAIT_MS
from raftalloc.core.scheduler.gang_members import in_same_gangs
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.request_cache import RequestCache
from raftalloc.server.servicers.shortages import add_to_queue
from raftalloc.service.reads.forecast import forecast
from tests.core.support.budgets import set_quota
from tests.core.support.cards import HOUR_MS, PYTHON, ask, holders, lose, name, report, watched
from tests.core.support.commands import allocate, node, reserve

PREEMPTION = SetQueue(preemption=LOWER_PRIORITY, grace_ms=5_000, min_run_ms=0)


def withheld(harness):
    return {card.device: card.units for card in harness.state.fleet.withheld_cards(0)}


def last_cards(harness):
    return [int(device) for device, _ in harness.events(Granted)[-1].devices]


def preempt(harness, **settings):
    lost = name(harness, ask(harness, "worker", priority=LOW, **settings))
    urgent = ask(harness, "urgent", priority=HIGH)
    while not harness.events(Ended):
        harness.advance(1_000)
    return lost, urgent


def keep_card(harness, lost, **settings):
    """Regain a card that stays full, beside a rival that then gives up."""
    cards = len(harness.state.fleet.card_watches[0].readings)
    busy = [ask(harness, "busy", priority=HIGH) for _ in range(cards - 1)]
    ask(harness, "rival", priority=HIGH, wait_ms=REPORT_WAIT_MS + 1_000)
    ask(harness, "worker", priority=LOW, lost_grants=lost, **settings)
    harness.advance(REPORT_WAIT_MS)
    harness.advance(1_000)
    for each in busy:
        harness.release(each)
    assert harness.events(Granted)[-1].wish.keeps_cards
    return harness.events(Granted)[-1].allocation_id


def lose_third_card():
    harness = watched(cards=4, oracle=False)
    others = ask(harness, "other"), ask(harness, "other")
    lost = lose(harness)
    harness.release(*others)
    return harness, lost


def test_former_holder_gets_its_card_before_a_free_one():
    harness, lost = lose_third_card()
    harness.submit(node("smaller", ("T4",)))
    ask(harness, "worker", lost_grants=lost, wait_ms=0)
    assert (harness.events(Granted)[-1].node_id, last_cards(harness)) == ("n", [2])
    assert not withheld(harness)


def test_request_for_more_cards_includes_the_own_one():
    harness, lost = lose_third_card()
    ask(harness, "worker", gpu=2_000, lost_grants=lost)
    assert last_cards(harness) == [0, 2]


@pytest.mark.parametrize("gang", [True, False])
def test_members_include_the_own_card(gang):
    harness, lost = lose_third_card()
    ask(harness, "worker", count=2, gang=gang, lost_grants=lost)
    assert holders(harness) == ["worker"] * 2
    assert not withheld(harness)


def test_smaller_request_leaves_the_rest_withheld():
    harness = watched(cards=2, oracle=False)
    lost = lose(harness, gpu=2_000)
    ask(harness, "worker", gpu=400, lost_grants=lost)
    assert withheld(harness) == {0: 600, 1: 1_000}
    ask(harness, "other", gpu=400)
    assert holders(harness) == ["worker"]


def test_former_holder_of_a_share_does_not_get_anothers_share():
    harness = watched(oracle=False)
    lose(harness, gpu=500)
    lost = lose(harness, gpu=500)
    assert harness.submit(allocate("worker", gpu=600, lost_grants=lost)).status == REJECTED
    assert harness.submit(allocate("worker", gpu=500, lost_grants=lost)).status == GRANTED
    assert withheld(harness) == {0: 500}


@pytest.mark.parametrize("wrong", ["allocation_id", "token", "granted_ms", "principal"])
def test_grant_counts_only_for_its_holder(wrong):
    harness = watched(oracle=False)
    (lost,) = lose(harness)
    origin = Origin("mallory") if wrong == "principal" else Origin()
    if wrong != "principal":
        lost = replace(lost, **{wrong: getattr(lost, wrong) + 1})
    outcome = harness.submit(allocate("worker", gpu=1_000, lost_grants=(lost,)), origin=origin)
    assert outcome.status == REJECTED


def test_former_holder_waits_for_its_cordoned_card():
    harness = watched(oracle=False)
    lost = lose(harness)
    harness.submit(Cordon("n", "0"))
    ask(harness, "worker", lost_grants=lost)
    assert holders(harness) == []
    harness.submit(Uncordon("n", "0"))
    assert holders(harness) == ["worker"]


def test_regained_card_is_withheld_again_for_the_memory_of_the_first_grant():
    harness = watched(oracle=False)
    lost = lose(harness)
    report(harness, 830)
    harness.advance(1_000)
    lose(harness, lost_grants=lost)
    report(harness, 830)
    assert withheld(harness) == {0: 1_000}


def test_waiting_former_holder_starts_when_its_other_resources_are_free():
    harness = watched(oracle=False)
    lost = lose(harness)
    busy = harness.submit(allocate("busy", cpu=4_000)).subject
    ask(harness, "worker", cpu=1_000, lost_grants=lost)
    harness.release(busy)
    assert holders(harness) == ["worker"]


def test_grant_that_was_given_up_before_its_end_counts_afterwards():
    harness = watched(oracle=False)
    lost = name(harness, ask(harness, "worker", lease_ttl_ms=5_000))
    ask(harness, "worker", lost_grants=lost)
    harness.advance(5_000)
    assert len(harness.events(Granted)) == 2


@pytest.mark.parametrize("waited_ms", [0, HOUR_MS // 8])
def test_earlier_request_for_the_card_delays_the_former_holder_only_until_a_report_is_due(
    waited_ms,
):
    harness = watched(SetQueue(ageing_ms=10_000), cards=2, oracle=False)
    first = ask(harness, "worker", priority=LOW)
    lost = name(harness, first)
    ask(harness, "wide", gpu=2_000, priority=HIGH)
    harness.advance(waited_ms)
    ask(harness, "filler", priority=LOW)
    harness.submit(Terminate(first, "test"))
    ask(harness, "worker", priority=LOW, lost_grants=lost)
    harness.advance(REPORT_WAIT_MS - 1)
    assert "worker" not in holders(harness)
    harness.advance(1)
    assert "worker" in holders(harness)


@pytest.mark.parametrize("requeue", [True, False])
def test_victim_that_stays_on_its_card_gets_it_back_and_is_not_preempted_again(requeue):
    harness = watched(PREEMPTION, oracle=False)
    lost, urgent = preempt(harness, requeue=requeue, same_process=requeue)
    if not requeue:
        ask(harness, "worker", priority=LOW, lost_grants=lost)
    report(harness, 830)
    harness.advance(CLEANUP_WAIT_MS if requeue else REPORT_WAIT_MS)
    assert holders(harness) == ["worker"]
    harness.advance(60_000)
    assert holders(harness) == ["worker"]
    assert len(harness.events(Preempting)) == 1
    assert urgent not in forecast(harness.state).starts
    blockers = explain_pending(harness.state, urgent).blockers
    assert "kept_card" in [each.rule for each in blockers]
    went_back = f"GPU 0 of node n went back to {PYTHON} of agent worker, which had not left it"
    assert went_back in [each.message for each in blockers]


@pytest.mark.parametrize("requeue", [True, False])
def test_victim_that_frees_its_card_does_not_undo_its_preemption(requeue):
    harness = watched(PREEMPTION, oracle=False)
    lost, _ = preempt(harness, requeue=requeue, same_process=requeue)
    if not requeue:
        ask(harness, "worker", priority=LOW, lost_grants=lost)
    report(harness, 830)
    harness.advance(10_000)
    report(harness, 0)
    assert holders(harness) == ["urgent"]


@pytest.mark.parametrize("form", ["requeue", "wait", "retry"])
def test_victim_with_a_slow_cleanup_does_not_undo_its_preemption(form):
    harness = watched(PREEMPTION, oracle=False)
    lost, _ = preempt(harness, requeue=form == "requeue", same_process=form == "requeue")
    for _ in range(2):
        report(harness, 830)
        harness.advance(10_000)
    if form != "requeue":
        wait_ms = HOUR_MS if form == "wait" else 0
        ask(harness, "worker", priority=LOW, lost_grants=lost, wait_ms=wait_ms)
    harness.advance(10_000)
    report(harness, 0)
    assert holders(harness) == ["urgent"]


def test_victim_that_retries_without_waiting_gets_its_card_back():
    harness = watched(PREEMPTION, oracle=False)
    lost, _ = preempt(harness)
    report(harness, 830)
    harness.advance(CLEANUP_WAIT_MS)
    ask(harness, "worker", priority=LOW, lost_grants=lost, wait_ms=0)
    harness.advance(60_000)
    assert (holders(harness), len(harness.events(Preempting))) == (["worker"], 1)


def test_requeued_victim_without_a_rival_for_its_card_waits_only_for_a_report():
    harness = watched(PREEMPTION, oracle=False)
    ask(harness, "worker", cpu=4_000, priority=LOW, requeue=True, same_process=True)
    harness.submit(allocate("urgent", cpu=4_000, priority=HIGH, duration_ms=1_000, wait_ms=HOUR_MS))
    harness.advance(5_000)
    harness.advance(REPORT_WAIT_MS)
    *_, urgent, worker = harness.events(Granted)
    assert (urgent.agent_id, worker.agent_id) == ("urgent", "worker")
    assert not worker.wish.keeps_cards


def test_requeued_victim_of_another_process_waits():
    harness = watched(PREEMPTION, oracle=False)
    preempt(harness, requeue=True)
    harness.advance(300_000)
    assert holders(harness) == []


def test_requeued_gang_gets_all_its_cards_back():
    harness = watched(PREEMPTION, cards=2, oracle=False)
    preempt(harness, requeue=True, same_process=True, count=2, gang=True)
    harness.advance(CLEANUP_WAIT_MS)
    harness.advance(60_000)
    assert holders(harness) == ["worker"] * 2
    assert len(harness.events(Preempting)) == 2


@pytest.mark.parametrize("after_ms", [0, CLEANUP_WAIT_MS])
def test_card_that_was_regained_without_a_rival_can_be_preempted(after_ms):
    harness = watched(PREEMPTION, oracle=False)
    lost = lose(harness)
    harness.advance(after_ms)
    ask(harness, "worker", priority=LOW, lost_grants=lost)
    ask(harness, "urgent", priority=HIGH)
    assert harness.events(Preempting)


@pytest.mark.parametrize("card", [{}, {"gpu": 1_000}])
def test_former_holder_can_be_preempted_for_other_resources(card):
    harness = watched(PREEMPTION, cards=3, oracle=False)
    keep_card(harness, lose(harness), cpu=3_000)
    harness.submit(allocate("urgent", cpu=3_000, priority=HIGH, wait_ms=HOUR_MS, **card))
    harness.advance(6_000)
    assert holders(harness) == ["urgent"]


def test_preemptor_takes_the_cores_of_a_former_holder_and_the_card_of_another_victim():
    harness = watched(PREEMPTION, cards=2, oracle=False)
    keep_card(harness, lose(harness), cpu=3_000)
    ask(harness, "other", priority=LOW)
    ask(harness, "urgent", cpu=3_000, priority=HIGH)
    harness.advance(5_000)
    harness.advance(1_000)
    report(harness, 830, 0)
    assert (holders(harness), last_cards(harness)) == (["urgent"], [1])


def test_draw_gets_its_reservations_card_again():
    harness = watched(cards=2, oracle=False)
    harness.submit(reserve("worker", gpu=2_000, start_ms=2_000, duration_ms=HOUR_MS))
    draw = {"reservation_id": harness.state.next_id - 1}
    harness.advance(2_000)
    other = ask(harness, "worker", **draw)
    lost = lose(harness, **draw)
    harness.release(other)
    ask(harness, "worker", lost_grants=lost, **draw)
    assert last_cards(harness) == [1]
    assert not withheld(harness)


@pytest.mark.parametrize("drains", [True, False])
def test_replacement_on_an_unwatched_node_has_regained_nothing(drains):
    harness = watched(PREEMPTION, oracle=False)
    lost = lose(harness)
    report(harness, 830)
    worker = keep_card(harness, lost)
    harness.submit(node("m", ("T4",)))
    harness.submit(
        Drain("n", harness.now_ms + 1_000, True) if drains else Migrate(worker, "m", 1_000)
    )
    *_, original, replacement = harness.events(Granted)
    assert (original.wish.keeps_cards, original.wish.process) == (True, PYTHON)
    saved = replacement.wish
    assert (replacement.node_id, saved.regained, saved.keeps_cards, saved.process) == (
        "m",
        (),
        False,
        "",
    )


def test_grant_regains_nothing_on_an_unwatched_node():
    harness = watched(oracle=False)
    ask(harness, "worker", lost_grants=lose(harness))
    harness.submit(node("m", ("T4",)))
    before_grant(harness.state, replace(harness.events(Granted)[-1], node_id="m"))
    assert len(harness.state.fleet.card_watches) == 1


@pytest.mark.parametrize("lost_gpu", [1_000, 2_000])
@pytest.mark.parametrize(("room", "moved"), [(1, []), (2, ["m", "m"])])
def test_drain_keeps_a_gang_with_regained_cards_packed(lost_gpu, room, moved):
    harness = watched(cards=2, oracle=False)
    lost, terms = lose(harness, gpu=lost_gpu), PlacementSpec(gang_layout=GANG_STRICT_PACK)
    ask(harness, "worker", count=2, gang=True, terms=terms, lost_grants=lost)
    harness.submit(node("k", ("T4",)), node("m", ("T4",) * room))
    harness.submit(Drain("n", harness.now_ms + 60_000, True))
    assert [each.node_id for each in harness.events(Granted) if each.replaces] == moved


def test_drain_keeps_a_gang_with_a_regained_card_spread():
    harness = watched(oracle=False)
    lost, terms = lose(harness), PlacementSpec(gang_layout=GANG_STRICT_SPREAD)
    harness.submit(node("m", ("T4",) * 2))
    ask(harness, "worker", count=2, gang=True, terms=terms, lost_grants=lost)
    harness.submit(Drain("n", harness.now_ms + 60_000, True))
    assert sorted(each.node_id for each in harness.live_grants()) == ["m", "n"]


def test_gang_includes_the_replacement_of_a_member_that_regained_its_card():
    harness = watched(cards=2, oracle=False)
    member = ask(harness, "worker", count=2, gang=True, lost_grants=lose(harness, gpu=2_000))
    harness.submit(node("m", ("T4",)))
    harness.submit(Migrate(member, "m", 60_000))
    allocations = harness.state.allocations
    saved = allocations.get(allocations.row(member), "wish")
    assert in_same_gangs(harness.state, [saved]).sum() == 3


def test_retry_with_a_key_may_name_other_grants():
    harness = watched(cards=2, oracle=False)
    lost = lose(harness)
    request, origin = allocate("worker", gpu=1_000), Origin(key="k")
    first = harness.submit(replace(request, lost_grants=lost), origin=origin)
    retry = harness.submit(request, origin=origin)
    assert (retry.replayed, retry.subject) == (True, first.subject)


def test_explanation_counts_on_the_own_card():
    harness = watched(oracle=False)
    request = allocate("worker", gpu=1_000, lost_grants=lose(harness))
    assert explain(harness.state, request, principal=Origin().principal).verdict == FITS_NOW


def test_tenant_learns_that_a_card_is_kept_but_not_by_which_process():
    harness = watched(oracle=False)
    lost = lose(harness)
    ask(harness, "new")
    report(harness, 830)
    tenant = TenantView(harness.state, Scope(quotas=("new", "worker")), "bob")

    def queue_line(view):
        response = queue_pb2.GetQueueResponse()
        list(add_to_queue(harness.state, response, view, harness.now_ms, ""))
        return response.shortages[0].message

    assert queue_line(None).endswith(f"; GPU 0 of node n is withheld until {PYTHON} has left it")
    assert queue_line(tenant).endswith("is withheld until its former holder has left it")
    ask(harness, "worker", lost_grants=lost)
    harness.advance(REPORT_WAIT_MS)
    assert PYTHON in queue_line(None)
    assert queue_line(tenant).endswith("went back to its former holder, which had not left it")
    assert PYTHON not in repr(visible_event(tenant, harness.events(Granted)[-1], lambda _: True))


def convert(harness, **fields):
    request = allocator_pb2.AllocateRequest(agent_id="a", resources={"gpu": 1_000}, **fields)
    return RequestCache(BEST_FIT).at(harness.state).parse_command(request)


def test_server_drops_the_fields_under_older_rules():
    harness = watched(rules=RULES_13, oracle=False)
    requeue = {"wait_ms": 1, "on_preempt": "ON_PREEMPT_REQUEUE"}
    lost = [{"allocation_id": 1, "fencing_token": 1}]
    named = convert(harness, lost_grants=lost, same_process=True, **requeue)
    assert named == convert(harness, **requeue)


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"lost_grants": [{"allocation_id": 1}]}, "lost_grants[0].fencing_token"),
        ({"lost_grants": [{"fencing_token": 1}]}, "lost_grants[0].allocation_id"),
        ({"lost_grants": [{}] * (FORMER_GRANTS_MAX + 1)}, "lost_grants"),
        ({"same_process": True}, "same_process"),
    ],
)
def test_invalid_field_is_named(fields, field):
    with pytest.raises(InvalidRequest) as raised:
        convert(watched(), **fields)
    assert raised.value.field == field


def test_requeued_victim_with_a_short_wait_regains_the_card_that_it_keeps():
    harness = watched(PREEMPTION, oracle=False)
    preempt(harness, requeue=True, same_process=True, wait_ms=120_000)
    for _ in range(11):
        report(harness, 830)
        harness.advance(10_000)
    assert holders(harness) == ["worker"]


def test_owner_reclaims_the_card_that_its_borrower_does_not_keep():
    queue = SetQueue(reclaim=RECLAIM_NOMINAL, grace_ms=5_000, min_run_ms=0)
    quotas = (set_quota(each, nominal={"gpu": 1}) for each in ("owner", "worker"))
    harness = watched(queue, *quotas, cards=2, oracle=False)
    leaving = ask(harness, "worker", priority=LOW)
    lost = lose(harness)
    ask(harness, "rival", priority=HIGH, agent_type="worker", wait_ms=REPORT_WAIT_MS + 1_000)
    ask(harness, "worker", priority=LOW, lost_grants=lost)
    harness.advance(REPORT_WAIT_MS)
    harness.advance(1_000)
    assert harness.events(Granted)[-1].wish.keeps_cards
    ask(harness, "owner")
    harness.advance(1_000)
    assert [each.allocation_id for each in harness.events(Preempting)] == [leaving]
