"""Quotas by GPU model: a request counts against the cards that it gets."""

from dataclasses import replace

import pytest

from raftalloc.core.fairshare.drf import quota_share
from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import HIGH, LOW, LOWER_PRIORITY, SetQueue
from raftalloc.core.model.events import Granted, Preempting, ReservationMade, ReservationMoved
from raftalloc.core.model.fleet.node_assignments import Rebind
from raftalloc.core.model.records import DONE, GRANTED, QUEUED, RAISE_QUOTA
from raftalloc.core.model.rules import RULES_4
from raftalloc.core.model.scheduling.placement_spec import GangRole, PlacementSpec
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.query.explanation.explain import explain_pending
from tests.core.support.commands import allocate, code_of, node, quota_with, reserve
from tests.core.support.harness import Harness
from tools.support.released_rules import required_rules

A100 = "NVIDIA A100-SXM4-80GB"
BIG = node("big", (A100,) * 4)
SMALL = node("small", ("T4",) * 2)
HOUR_MS = 3_600_000


def cards(**counts):
    return tuple((f"gpu:{model}", 1_000 * count) for model, count in sorted(counts.items()))


def limit(name="a", **counts):
    return commands.SetQuota(name, "", cards(**counts))


def used(harness, name="a", kind="gpu:a100"):
    state = harness.state
    return state.quotas.charged(state.quotas.row(name), state.kinds.column(kind))


def nodes_granted(harness):
    return [grant.node_id for grant in harness.events(Granted)]


def owner_of(harness):
    grant = harness.live_grants()[0]
    return grant.allocation_id, grant.token, grant.agent_id


def test_model_quota_needs_the_newest_rules():
    assert required_rules(limit(a100=1)) == RULES_4
    assert required_rules(quota_with("a", nominal=cards(a100=1))) == RULES_4


def test_any_gpu_takes_unlimited_models_and_then_the_quota():
    harness = Harness(BIG, SMALL, limit(a100=1))
    harness.submit(*[allocate(gpu=1_000)] * 12)
    assert nodes_granted(harness) == ["small", "small", "big"]
    rejection = harness.submit(allocate(gpu=1_000)).rejection
    assert (rejection.code, rejection.field) == (rejections.QUOTA_EXCEEDED, "resources.gpu:a100")


def test_idle_card_of_a_limited_model_beats_one_in_outside_use():
    report = commands.MeasureNode("small", (), HOUR_MS, busy_devices=0b11)
    harness = Harness(BIG, SMALL, limit(a100=1), report, allocate(gpu=1_000), allocate(gpu=1_000))
    assert nodes_granted(harness) == ["big", "small"]


def test_other_quotas_are_not_restricted():
    harness = Harness(BIG, limit(a100=0))
    assert harness.submit(allocate("b", gpu=4_000)).status == GRANTED


def test_name_covers_whole_words_only():
    harness = Harness(BIG, limit(a10=0))
    assert harness.submit(allocate(gpu=1_000)).status == GRANTED


def test_card_counts_against_every_name_that_covers_it():
    harness = Harness(BIG, limit(a100=1), limit("b", sxm4=4), allocate(gpu=1_000))
    assert code_of(harness.submit(allocate(gpu=1_000))) == rejections.QUOTA_EXCEEDED
    assert used(harness, kind="gpu:sxm4") == 1_000


def test_mixed_node_gives_only_allowed_cards():
    harness = Harness(node("mixed", (A100, "T4", A100, "T4")), limit(a100=0), allocate(gpu=2_000))
    assert harness.values(Granted, "devices") == [(("1", 1_000), ("3", 1_000))]


def test_request_beyond_the_limit_is_rejected_instead_of_queued():
    harness = Harness(BIG, SMALL, limit(a100=2))
    outcome = harness.submit(allocate(gpu=3_000, wait_ms=HOUR_MS))
    assert code_of(outcome) == rejections.QUOTA_EXCEEDED


def test_new_limit_counts_running_work_and_reservations():
    harness = Harness(BIG, allocate(gpu=500), reserve(gpu=2_000, start_ms=0, duration_ms=HOUR_MS))
    harness.submit(limit(a100=3))
    assert used(harness) == 2_500


def test_usage_follows_a_node_that_reports_other_cards():
    harness = Harness(node("big", ("unknown",) * 4), limit(a100=3), allocate(gpu=2_000))
    harness.submit(BIG)
    assert used(harness) == 2_000


def test_batched_releases_and_expiries_refund_the_model():
    harness = Harness(BIG, limit(a100=4))
    harness.submit(*[allocate(gpu=100, duration_ms=1_000)] * 40)
    harness.release(*[grant.allocation_id for grant in harness.live_grants()[:20]])
    assert used(harness) == 2_000
    harness.advance(2_000)
    assert used(harness) == 0


@pytest.mark.parametrize("change", [SMALL, limit(a100=2), None])
def test_waiting_request_starts_on_a_new_model_a_higher_limit_or_a_release(change):
    harness = Harness(BIG, limit(a100=1), allocate(gpu=1_000))
    assert harness.submit(allocate(gpu=1_000, wait_ms=HOUR_MS)).status == QUEUED
    harness.submit(change or commands.Release(*owner_of(harness)))
    assert len(harness.events(Granted)) == 2


def test_waiting_request_starts_when_another_kind_is_released():
    harness = Harness(node("big", (A100,) * 4, cpu=1_000), limit(a100=1), allocate(cpu=1_000))
    harness.submit(allocate(cpu=1_000, gpu=1_000, wait_ms=HOUR_MS))
    harness.submit(commands.Release(*owner_of(harness)))
    assert used(harness) == 1_000


def test_backfill_keeps_model_quota_for_an_earlier_request():
    harness = Harness(BIG, limit(a100=2), allocate(gpu=1_000, duration_ms=HOUR_MS))
    harness.submit(allocate(gpu=2_000, wait_ms=9 * HOUR_MS, duration_ms=HOUR_MS))
    assert code_of(harness.submit(allocate(gpu=1_000, duration_ms=2 * HOUR_MS)))
    assert harness.submit(allocate(gpu=1_000, duration_ms=HOUR_MS // 2)).status == GRANTED


def test_gang_mixes_models_if_the_limit_covers_all_of_it():
    harness = Harness(BIG, SMALL, limit(a100=6))
    assert harness.submit(allocate(gpu=1_000, count=6, gang=True)).count == 6
    assert used(harness) == 4_000


def test_elastic_gang_takes_the_model_with_most_members():
    harness = Harness(BIG, SMALL, limit(a100=3))
    gang = allocate(gpu=1_000, count=4, gang=True, terms=PlacementSpec(gang_min=1))
    assert harness.submit(gang).count == 3


def test_roles_count_against_their_own_models():
    terms = PlacementSpec(roles=(GangRole(1, (("gpu", 1_000),), (A100,)),))
    gang = allocate(gpu=1_000, gpu_models=("T4",), count=2, gang=True, terms=terms)
    harness = Harness(BIG, SMALL, limit(a100=1), gang)
    assert used(harness) == 1_000
    assert code_of(harness.submit(gang)) == rejections.QUOTA_EXCEEDED


def test_preemption_frees_the_model_quota_and_nothing_else():
    harness = Harness(BIG, SMALL, limit(a100=1), SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0))
    victim = harness.submit(allocate(gpu=1_000, gpu_models=(A100,), priority=LOW))
    harness.submit(allocate(gpu=1_000, gpu_models=("T4",), priority=LOW))
    harness.submit(allocate(gpu=1_000, gpu_models=(A100,), priority=HIGH, wait_ms=HOUR_MS))
    assert harness.values(Preempting, "allocation_id") == [victim.subject]
    harness.advance(HOUR_MS // 2)
    assert nodes_granted(harness) == ["big", "small", "big"]


def test_owner_reclaims_its_model_from_a_borrower():
    settings = SetQueue(reclaim=commands.RECLAIM_NOMINAL, min_run_ms=0)
    harness = Harness(BIG, settings, quota_with("a", nominal=cards(a100=2)))
    harness.submit(allocate("b", gpu=1_000, count=4))
    harness.submit(allocate(gpu=2_000, wait_ms=HOUR_MS))
    assert len(harness.events(Preempting)) == 2


def test_lowered_limit_preempts_only_that_model():
    harness = Harness(BIG, SMALL, SetQueue(reclaim=commands.RECLAIM_NOMINAL, min_run_ms=0))
    on_a100 = harness.submit(allocate(gpu=1_000, gpu_models=(A100,)))
    harness.submit(allocate(gpu=1_000, gpu_models=("T4",)), limit(a100=0))
    harness.advance(HOUR_MS)
    assert harness.values(Preempting, "allocation_id") == [on_a100.subject]


def test_agent_limit_counts_one_agent():
    harness = Harness(BIG, quota_with("a", agent_limits=cards(a100=1)), allocate(gpu=1_000))
    assert code_of(harness.submit(allocate(gpu=1_000))) == rejections.QUOTA_EXCEEDED
    assert harness.submit(allocate("a2", agent_type="a", gpu=1_000)).status == GRANTED


def test_resize_checks_the_model():
    harness = Harness(BIG, limit(a100=2), allocate(gpu=1_000))
    assert harness.submit(commands.Resize(*owner_of(harness), (("gpu", 2_000),))).status == DONE
    outcome = harness.submit(commands.Resize(*owner_of(harness), (("gpu", 3_000),)))
    assert code_of(outcome) == rejections.QUOTA_EXCEEDED


def test_migration_does_not_move_onto_a_limited_model():
    harness = Harness(BIG, SMALL, limit(a100=0), allocate(gpu=1_000))
    migrate = commands.Migrate(owner_of(harness)[0])
    assert code_of(harness.submit(migrate)) == rejections.NO_CAPACITY
    harness.submit(replace(SMALL, node_id="spare"), migrate)
    assert nodes_granted(harness) == ["small", "spare"]


def test_unplaced_allocation_counts_until_it_is_bound_to_another_model():
    unplaced = allocate(gpu=1_000, terms=PlacementSpec(unplaced=True))
    harness = Harness(BIG, SMALL, limit(a100=1), unplaced)
    assert used(harness) == 1_000
    harness.submit(Rebind(*owner_of(harness), "small"))
    assert used(harness) == 0


@pytest.mark.parametrize("other_node", [node("plain", cpu=4), SMALL])
def test_unplaced_request_is_limited_before_its_model_has_a_node(other_node):
    unplaced = allocate(gpu=1_000, gpu_models=(A100,), terms=PlacementSpec(unplaced=True))
    harness = Harness(other_node, limit(a100=1), unplaced)
    assert code_of(harness.submit(unplaced)) == rejections.QUOTA_EXCEEDED
    assert used(harness) == 1_000


def test_unplaced_request_drops_an_absent_model_without_quota():
    unplaced = allocate(gpu=1_000, gpu_models=(A100, "T4"), terms=PlacementSpec(unplaced=True))
    harness = Harness(SMALL, limit(a100=0))
    assert harness.submit(unplaced).status == GRANTED
    assert used(harness) == 0


def test_unplaced_role_is_limited_before_its_model_has_a_node():
    role = GangRole(2, (("gpu", 1_000),), gpu_models=(A100,))
    terms = PlacementSpec(unplaced=True, roles=(role,))
    harness = Harness(SMALL, limit(a100=1))
    outcome = harness.submit(allocate(gpu=1_000, count=3, gang=True, terms=terms))
    assert code_of(outcome) == rejections.QUOTA_EXCEEDED


def test_reservation_takes_an_allowed_model():
    booking = reserve(gpu=2_000, start_ms=HOUR_MS, duration_ms=HOUR_MS)
    harness = Harness(BIG, SMALL, limit(t4=0, a100=3), booking)
    assert harness.values(ReservationMade, "node_id") == ["big"]
    assert code_of(harness.submit(booking)) == rejections.QUOTA_EXCEEDED


def test_whole_node_reservation_counts_its_cards():
    harness = Harness(BIG, limit(a100=3))
    outcome = harness.submit(reserve(start_ms=HOUR_MS, duration_ms=HOUR_MS))
    assert code_of(outcome) == rejections.QUOTA_EXCEEDED


def test_upcoming_reservation_keeps_its_model_quota():
    harness = Harness(BIG, limit(a100=2), reserve(gpu=2_000, start_ms=HOUR_MS, duration_ms=HOUR_MS))
    outcome = harness.submit(allocate(gpu=1_000, duration_ms=2 * HOUR_MS))
    assert code_of(outcome) == rejections.QUOTA_EXCEEDED
    assert harness.submit(allocate(gpu=1_000, duration_ms=1_000)).status == GRANTED


def test_draw_is_not_counted_twice():
    harness = Harness(BIG, limit(a100=2))
    booked = harness.submit(reserve(gpu=2_000, start_ms=0, duration_ms=HOUR_MS))
    assert harness.submit(allocate(gpu=1_000, reservation_id=booked.subject)).status == GRANTED
    assert used(harness) == 2_000


def test_draw_of_unreserved_cards_checks_the_model():
    harness = Harness(node("big", (A100,) * 4, cpu=8_000), limit(a100=1))
    booked = harness.submit(reserve(cpu=4_000, start_ms=0, duration_ms=HOUR_MS))
    draw = allocate(cpu=1_000, gpu=1_000, reservation_id=booked.subject)
    assert harness.submit(draw).status == GRANTED
    assert code_of(harness.submit(draw)) == rejections.QUOTA_EXCEEDED


def test_reservation_moves_only_to_an_allowed_model():
    booking = reserve(gpu=2_000, start_ms=HOUR_MS, duration_ms=HOUR_MS)
    harness = Harness(SMALL, limit(a100=0), booking, BIG, node("large", ("H100",) * 8))
    harness.submit(commands.Drain("small"))
    assert harness.values(ReservationMoved, "node_id") == ["large"]


def test_explanation_names_the_model_quota_and_its_remedy():
    harness = Harness(BIG, limit(a100=1), allocate(gpu=1_000))
    waiting = harness.submit(allocate(gpu=1_000, wait_ms=HOUR_MS))
    blocker = explain_pending(harness.state, waiting.subject).blockers[0]
    assert (blocker.code, blocker.kind) == (rejections.QUOTA_EXCEEDED, "gpu:a100")
    queued = harness.state.queue.requests[waiting.subject].queued
    (change,) = find_blocker_sets(harness.state, queued).changes
    assert (change.what, change.kind, change.amount) == (RAISE_QUOTA, "gpu:a100", 1_000)


def test_model_kind_leaves_fair_shares_unchanged():
    harness = Harness(BIG, SMALL, allocate(gpu=1_000, gpu_models=(A100,)))
    before = quota_share(harness.state, "a")
    harness.submit(limit(a100=4))
    assert quota_share(harness.state, "a") == before
