"""The recorded logs detect a named rule that is switched on or off in a released version."""

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from raftalloc.core.model.rules import RULES
from raftalloc.core.quota.agent_types import match_agent_type
from tests.compat import surface
from tests.compat.decisions import first_difference
from tests.core.support.commands import allocate, quota
from tests.core.support.harness import Harness
from tools.support.releases import RULES_VERSIONS


def recorded_rules(release):
    """Return the names of the rules that the release has on, by rules version."""
    recorded = surface.load(f"{release}/surface")["rules"]
    return {int(version): names for version, names in recorded.items()}


RELEASED_RULES = recorded_rules(surface.LATER_RELEASES[-1])
UNSPLIT_RULES = recorded_rules("0.6.0")
"""The logs of versions 1 to 6 have these names, from before `SPLIT_RULES`."""
SPLIT_RULES = {
    "minimal_victims": ("minimal_victims", "single_notices"),
    "planned_quota": ("planned_quota", "forecast_topology", "distant_starts"),
    "bounded_holds": ("bounded_holds", "short_work_in_holds"),
    "adaptive_scaling": (
        "adaptive_scaling",
        "fixed_nodes_first",
        "node_replacement",
        "spread_scaling",
        "pool_consolidation",
        "elastic_whole_nodes",
    ),
    "flexible_draws": ("waiting_draws", "unreserved_kinds"),
    "booking_precedence": ("booking_precedence", "later_occurrences", "cordoned_bookings"),
    "node_id_matching": ("node_id_matching", "external_bindings"),
    "strict_delegation": ("strict_delegation", "node_owners"),
    "contested_shares": ("contested_shares", "nominal_first", "agent_turns", "claims_in_any_order"),
    "flexible_bookings": ("bookings_move_aside", "bookings_change_in_place"),
    "prompted_searches": (
        "prompted_searches",
        "uncapped_critical",
        "short_victims_yield",
        "rivals_as_granted",
        "reclaim_before_subpriority",
        "acyclic_reclaim",
    ),
    "announced_ends": (
        "drain_notices",
        "early_close_notices",
        "forced_ends_requeue",
        "honoured_bursts",
        "finished_victims",
        "distant_overbooking",
    ),
    "open_ended_plans": (
        "open_ended_plans",
        "late_start_slack",
        "spare_kinds",
        "provider_window_ends",
        "uncertain_victims",
        "standby_nodes",
        "overdue_victims_last",
    ),
    "contended_order": (
        "idle_reservations_exempt",
        "nested_sole_users",
        "nominal_above_default",
        "nominal_on_short_kinds",
        "newcomers_take_turns",
    ),
    "queued_calls": ("budget_queue", "observed_pace"),
}
"""The present names of the released rules that guarded several behaviours."""
LOGS_BY_RULE = json.loads((Path(__file__).parent / "golden/decisions/by_rule.json").read_bytes())
"""The logs for versions 1 and 2, which cover the rules up to version 3."""
WITHOUT_LOG = {
    # The leader applies this rule before it writes the log. It has its own test below.
    *(("prefix_agent_types", version) for version in RELEASED_RULES),
    # No log is known to show these: they act on holds, preempting reservations and pending draws,
    # which version 1 lacks.
    ("exact_wakeups", 1),
    ("bounded_holds", 1),
    ("bursts_beside_reservations", 1),
    ("short_settle", 1),
    # No log of version 3 needs so many passes.
    ("short_settle", 3),
    # A log reads this rule only while it passes through version 2.
    ("lenient_matching", 3),
    ("lenient_matching", 4),
    ("lenient_matching", 5),
    ("lenient_matching", 6),
    ("lenient_matching", 7),
    ("lenient_matching", 8),
    # The leader applies this rule to a bill before it writes the log.
    ("costed_calls", 4),
    ("costed_calls", 5),
    ("costed_calls", 6),
    ("costed_calls", 7),
    ("costed_calls", 8),
    # Only a log that fills the session table shows this rule.
    ("session_eviction", 4),
    ("session_eviction", 5),
    ("session_eviction", 6),
    ("session_eviction", 7),
    ("session_eviction", 8),
    # No recorded log shows this rule. Directed tests cover it under versions 3 and 4.
    ("searches_first", 4),
    ("searches_first", 5),
    ("searches_first", 6),
    ("searches_first", 7),
    ("searches_first", 8),
    # Version 3 has logs for these, but none of version 4 depends on them.
    ("short_settle", 4),
    ("booked_agent_limits", 4),
    ("bursts_beside_reservations", 4),
    ("node_id_matching", 4),
    # An earlier version has logs for these, but none of version 5 depends on them.
    ("short_settle", 5),
    ("booked_agent_limits", 5),
    ("bursts_beside_reservations", 5),
    ("pending_tenants", 5),
    ("operator_headroom", 5),
    # Likewise for version 6.
    ("short_settle", 6),
    ("booked_agent_limits", 6),
    ("bursts_beside_reservations", 6),
    ("node_id_matching", 6),
    ("pending_tenants", 6),
    ("operator_headroom", 6),
    ("model_rates", 6),
    # Likewise for version 7.
    ("short_settle", 7),
    ("booked_agent_limits", 7),
    ("bursts_beside_reservations", 7),
    ("node_id_matching", 7),
    ("model_rates", 7),
    # These first have a name of their own in version 7, and none of its logs depends on them.
    ("distant_starts", 7),
    ("later_occurrences", 7),
    ("node_owners", 7),
    ("generated_agent_ids", 7),
    ("nested_sole_users", 7),
    ("nominal_above_default", 7),
    # No log of version 8 depends on these.
    ("distant_starts", 8),
    ("short_settle", 8),
    ("bursts_beside_reservations", 8),
    ("short_work_in_holds", 8),
    ("later_occurrences", 8),
    ("node_id_matching", 8),
    ("node_owners", 8),
    ("pending_tenants", 8),
    ("screened_buckets", 8),
    ("model_rates", 8),
    ("generated_agent_ids", 8),
    ("rivals_as_granted", 8),
    ("nested_sole_users", 8),
    ("nominal_above_default", 8),
    ("total_order", 8),
    # Only the server reads this rule. `required_rules` rejects a sum under older versions.
    ("subtype_limits", 8),
    # No log of version 9 depends on these.
    ("distant_starts", 9),
    ("lenient_matching", 9),
    ("short_settle", 9),
    ("bursts_beside_reservations", 9),
    ("later_occurrences", 9),
    ("node_id_matching", 9),
    ("external_bindings", 9),
    ("node_owners", 9),
    ("pending_tenants", 9),
    ("session_eviction", 9),
    ("screened_buckets", 9),
    ("costed_calls", 9),
    ("searches_first", 9),
    ("model_rates", 9),
    ("generated_agent_ids", 9),
    ("rivals_as_granted", 9),
    ("nested_sole_users", 9),
    ("nominal_above_default", 9),
    ("total_order", 9),
    ("subtype_limits", 9),
    ("complete_sums", 9),
    # No log of version 10 depends on these.
    ("distant_starts", 10),
    ("lenient_matching", 10),
    ("short_settle", 10),
    ("bursts_beside_reservations", 10),
    ("later_occurrences", 10),
    ("node_id_matching", 10),
    ("external_bindings", 10),
    ("node_owners", 10),
    ("pending_tenants", 10),
    ("session_eviction", 10),
    ("screened_buckets", 10),
    ("costed_calls", 10),
    ("searches_first", 10),
    ("model_rates", 10),
    ("generated_agent_ids", 10),
    ("rivals_as_granted", 10),
    ("nested_sole_users", 10),
    ("nominal_above_default", 10),
    ("total_order", 10),
    ("subtype_limits", 10),
    ("complete_sums", 10),
    ("fair_bucket_table", 10),
    # No log of version 11 depends on these.
    ("distant_starts", 11),
    ("lenient_matching", 11),
    ("short_settle", 11),
    ("bursts_beside_reservations", 11),
    ("later_occurrences", 11),
    ("node_id_matching", 11),
    ("node_owners", 11),
    ("pending_tenants", 11),
    ("session_eviction", 11),
    ("screened_buckets", 11),
    ("costed_calls", 11),
    ("searches_first", 11),
    ("model_rates", 11),
    ("generated_agent_ids", 11),
    ("rivals_as_granted", 11),
    ("nested_sole_users", 11),
    ("nominal_above_default", 11),
    ("total_order", 11),
    ("subtype_limits", 11),
    ("complete_sums", 11),
    ("fair_bucket_table", 11),
    # No log of version 12 depends on these.
    ("distant_starts", 12),
    ("lenient_matching", 12),
    ("short_settle", 12),
    ("bursts_beside_reservations", 12),
    ("later_occurrences", 12),
    ("node_id_matching", 12),
    ("node_owners", 12),
    ("pending_tenants", 12),
    ("session_eviction", 12),
    ("screened_buckets", 12),
    ("costed_calls", 12),
    ("searches_first", 12),
    ("model_rates", 12),
    ("generated_agent_ids", 12),
    ("rivals_as_granted", 12),
    ("nested_sole_users", 12),
    ("nominal_above_default", 12),
    ("total_order", 12),
    ("subtype_limits", 12),
    ("complete_sums", 12),
    ("fair_bucket_table", 12),
    ("earlier_spending", 12),
    ("unmetered_calls", 12),
    ("namesake_quotas", 12),
    ("uncounted_single_windows", 12),
    # No log of version 13 depends on these.
    ("distant_starts", 13),
    ("lenient_matching", 13),
    ("short_settle", 13),
    ("bursts_beside_reservations", 13),
    ("node_id_matching", 13),
    ("node_owners", 13),
    ("session_eviction", 13),
    ("screened_buckets", 13),
    ("costed_calls", 13),
    ("model_rates", 13),
    ("generated_agent_ids", 13),
    ("short_victims_yield", 13),
    ("rivals_as_granted", 13),
    ("nominal_above_default", 13),
    ("total_order", 13),
    ("subtype_limits", 13),
    ("complete_sums", 13),
    ("fair_bucket_table", 13),
    ("earlier_spending", 13),
    ("unmetered_calls", 13),
    ("namesake_quotas", 13),
    ("uncounted_single_windows", 13),
    ("committed_calls", 13),
}
"""Only `test_released_version_has_exactly_its_released_rules` notices these flips."""
CASES = [
    (rule, version)
    for version in RULES_VERSIONS.values()
    for rule in (RELEASED_RULES | UNSPLIT_RULES)[max(version, 3)]
]


def present_names(rule, version):
    return SPLIT_RULES.get(rule, (rule,)) if version in UNSPLIT_RULES else (rule,)


@pytest.mark.heavy
@pytest.mark.parametrize(("rule", "version"), [case for case in CASES if case not in WITHOUT_LOG])
def test_flipping_a_rule_changes_a_recorded_log(rule, version, monkeypatch):
    log = LOGS_BY_RULE[rule][str(version)] if version < 3 else f"rules{version}/named/{rule}"
    rules = RULES[version]
    assert first_difference(log) is None
    flipped = {name: not getattr(rules, name) for name in present_names(rule, version)}
    monkeypatch.setitem(RULES, version, replace(rules, **flipped))
    assert first_difference(log) is not None


@pytest.mark.parametrize("version", RELEASED_RULES)
def test_released_version_has_exactly_its_released_rules(version):
    enabled = {name for name, is_on in asdict(RULES[version]).items() if is_on}
    assert enabled == set(RELEASED_RULES[version])


def test_newest_version_has_every_rule():
    assert all(asdict(RULES[max(RULES)]).values())


@pytest.mark.parametrize("version", RULES)
def test_agent_matches_a_quota_by_prefix_from_version_2(version):
    expected = "team" if version >= 2 else "team_batch"
    state = Harness(quota("team"), rules=version).state
    request = allocate("team_batch_1", agent_type="team_batch", cpu=1)
    assert match_agent_type(state, request, "").agent_type == expected
