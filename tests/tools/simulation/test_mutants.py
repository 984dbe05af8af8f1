"""Every mutant is caught, by a random seed or by a scripted schedule."""

import multiprocessing
import re
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from raftalloc.security.keyring import OVERHEAD_BYTES, Key
from tools.simulation.__main__ import HASH_SEED
from tools.simulation.mutants.registry import MUTANTS, apply_mutant
from tools.simulation.schedules.registry import SCHEDULES, run_schedule
from tools.simulation.seed import prepare_worker, run_without_gc, simulate

SEEDS_MAX = 12

BY_SEED = {
    "no-sync": ("commit-safety", "leader-completeness", "crash", "single-vote", "liveness"),
    "snapshot-not-persisted": ("state-recovery", "crash", "history"),
    "outage-expires-sessions": ("session-retention",),
    "stall-ignored": ("lease",),
    "stalled-time-published": ("lease",),
    "always-truncate": ("commit-safety", "leader-completeness", "crash", "liveness", "durability"),
    "votes-twice": ("single-vote",),
    "vote-not-persisted": ("durability",),
    "send-before-sync": ("durability",),
    "keepalive-acknowledges": ("durability",),
    "no-election-restriction": ("leader-completeness",),
    "no-snapshots-sent": ("liveness",),
    "wall-clock": ("monotonic-time", "majority-time", "session-retention"),
    "commit-without-quorum": ("commit-safety", "leader-completeness", "durability"),
    "no-idempotency": ("exactly-once",),
    "acknowledged-forgotten": ("exactly-once",),
    "closed-session-accepted": ("exactly-once",),
    "no-divergence-check": ("digests", "invariants"),
    "expired-hold-refunded": ("rate-bound",),
    "holds-forgotten": ("rate-bound",),
    "budget-holds-ignored": ("budget-bound",),
    "draw-never-retried": ("rate-liveness",),
    "notice-dropped": ("notice",),
    "trigger-refired": ("trigger",),
    "occurrence-skipped": ("occurrence",),
    "occurrence-rebooked": ("occurrence",),
    "reservations-ignored": ("guarantee",),
    "no-pool-isolation": ("isolation",),
    "orders-forgotten": ("orders",),
    "orders-repeated": ("orders",),
}
"""Mutants that a few short seeds catch, and the oracles that may catch each one."""
STARTS = {
    "notice-dropped": 2,
    "stall-ignored": 3,
    "stalled-time-published": 9,
    "budget-holds-ignored": 5,
    "no-election-restriction": 3,
    "no-snapshots-sent": 1,
    "no-sync": 2,
    "outage-expires-sessions": 4,
    "snapshot-not-persisted": 3,
    "always-truncate": 1,
    "no-divergence-check": 3,
    "votes-twice": 2,
    "reservations-ignored": 1,
}
"""Start seeds that save time. If one stops catching its mutant, the following seeds are tried."""
SECONDS = {
    "draw-never-retried": 6,
    "no-snapshots-sent": 6,
    "no-divergence-check": 6,
    "expired-hold-refunded": 30,
}
"""Seconds of faults, if not 15. A hold expires only 10 s after its client crashes."""
BY_SCHEDULE = {
    "commit-unverified": "follower_commits_only_verified_entries",
    "always-truncate": "duplicate_append_does_not_truncate",
    "never-truncate": "conflicting_entries_are_replaced",
    "no-response-term-check": "response_from_another_term_is_ignored",
    "stale-response-rewinds": "stale_response_does_not_rewind_progress",
    "unsynced-entry-counts": "leader_counts_only_its_durable_entries",
    "no-consistency-check": "mismatch_is_rejected_without_truncation",
    "removed-counts-itself": "removed_voter_does_not_count_itself",
    "duplicate-vote-counts": "duplicate_vote_counts_once",
    "votes-twice": "replica_votes_once_per_term",
    "no-pre-vote": "campaign_requires_pre_vote",
    "commits-old-terms": "old_term_entry_commits_only_with_current_term",
    "no-disk-stall-check": "leader_with_stalled_disk_steps_down",
    "keepalive-acknowledges": "slow_sync_answers_heartbeats_without_acknowledging",
    "keepalive-while-hung": "hung_sync_answers_no_heartbeat",
    "slow-votes-ignored": "slow_voter_supports_no_second_campaign",
    "lagging-replica-campaigns": "lagging_replica_lets_others_campaign",
    "lagging-successor": "leadership_transfer_skips_a_lagging_voter",
    "no-check-quorum": "isolated_leader_steps_down",
    "read-without-quorum": "read_requires_quorum",
    "concurrent-config-changes": "change_waits_for_previous_change",
    "learner-votes": "learner_vote_is_ignored",
    "learner-counts": "learner_does_not_count_toward_commit",
    "config-applied-on-commit-only": "configuration_takes_effect_on_append",
    "non-member-disrupts": "non_member_cannot_depose_active_leader",
    "unverified-snapshot-sent": "snapshot_is_sent_only_after_verification",
    "wiped-replica-votes": "wiped_replica_vote_is_ignored",
    "snapshot-clears-log": "entries_after_matching_snapshot_are_kept",
    "older-snapshot-wins": "stale_snapshot_is_ignored",
    "apply-while-installing": "no_entries_are_applied_during_install",
    "leads-without-state": "stateless_replica_does_not_campaign",
    "no-interim-leader": "interim_leader_replicates_longest_log",
    "compaction-restarts-transfer": "compaction_does_not_restart_transfer",
    "no-flow-control": "replication_is_limited_to_a_window",
    "compact-unsynced": "log_is_compacted_after_snapshot_is_durable",
}
"""Mutant -> the scripted schedule that catches it."""

STOCK_DEFECTS = {
    "snapshot_chunk_commits_nothing": "S1",
    "duplicate_append_does_not_truncate": "S2",
    "committed_entries_are_never_truncated": "S2",
    "response_from_another_term_is_ignored": "S3",
    "entries_in_flight_are_not_sent_again": "S3",
    "duplicate_vote_counts_once": "S12",
    "higher_term_deposes_leader": "A1",
    "pre_vote_is_denied_while_leader_is_active": "A2",
    "log_repair_skips_a_whole_term": "A3",
}
"""Schedule -> the defect that it shows in the library's handler."""


@pytest.fixture(scope="module")
def worker():
    """A process with the command's hash seed, which makes runs reproducible."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), prepare_worker) as pool:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONHASHSEED", HASH_SEED)
            pool.submit(int).result()  # Start it while the variable is set.
        yield pool


def test_every_mutant_is_described_and_tested():
    assert set(MUTANTS) == {*BY_SEED, *BY_SCHEDULE, "stock"}
    assert all(each.description and each.defect and each.faults for each in MUTANTS.values())


@pytest.mark.heavy
@pytest.mark.timeout(400)
@pytest.mark.parametrize("mutant", sorted(BY_SEED))
def test_random_seed_catches_mutant(mutant, worker):
    start, seconds = STARTS.get(mutant, 0), SECONDS.get(mutant, 15)
    for seed in range(start, start + SEEDS_MAX):
        options = {"allowed": MUTANTS[mutant].faults, "mutant": mutant, "fault_seconds": seconds}
        run = worker.submit(run_without_gc, partial(simulate, **options), seed)
        verdict = run.result()
        if verdict.oracle:
            break
    print(f"seed {seed}: {verdict.timeline[-1]}")
    assert verdict.oracle in BY_SEED[mutant]
    timeline = "\n".join(verdict.timeline)
    assert not re.search("AttributeError|NameError|TypeError", timeline), "the mutant is broken"


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_schedule_passes_without_a_mutant(schedule):
    run_schedule(schedule)


@pytest.mark.parametrize("mutant", sorted(BY_SCHEDULE))
def test_schedule_catches_mutant(mutant: str):
    with apply_mutant(mutant), pytest.raises(AssertionError):
        run_schedule(BY_SCHEDULE[mutant])
    run_schedule(BY_SCHEDULE[mutant])


@pytest.mark.parametrize("schedule", sorted(STOCK_DEFECTS))
def test_schedule_catches_stock_pysyncobj(schedule: str):
    with apply_mutant("stock"), pytest.raises((AssertionError, IndexError)):
        run_schedule(schedule)
    run_schedule(schedule)


@pytest.mark.slow
def test_plaintext_oracle_catches_unencrypted_log(monkeypatch):
    monkeypatch.setattr(
        Key, "seal", lambda key, plain, _: key._prefix.ljust(OVERHEAD_BYTES) + plain
    )
    monkeypatch.setattr(Key, "open", lambda _key, sealed, _: sealed[OVERHEAD_BYTES:])
    verdict = simulate(2, (), fault_seconds=1.0)
    assert verdict.oracle == "plaintext", verdict.timeline
