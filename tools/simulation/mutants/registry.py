"""Mutants: each removes one safeguard, to show that the simulator detects the resulting bug.

`stock` passes messages to the handler of pysyncobj 0.3.17 without any of the checks around it.
Defect ids such as S1 and A1 are listed in `raftalloc.raft.protocol`.
"""

import contextlib
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftalloc.client.throttle.state import LimiterState
from raftalloc.core import machine
from raftalloc.core.decide import idempotency
from raftalloc.core.decide.pools import scaling
from raftalloc.core.evolve import dispatch
from raftalloc.core.quota import spending
from raftalloc.core.state.fleet.inventory import Fleet
from raftalloc.core.state.reservations.bookings import Bookings
from raftalloc.core.state.reservations.templates import Template
from raftalloc.core.state.sessions import Sessions
from raftalloc.core.throttle import timers
from raftalloc.raft.protocol.adapter import Adapter, LogView
from raftalloc.raft.protocol.applier import Applier
from raftalloc.raft.protocol.conf_change import ConfChanger
from raftalloc.raft.protocol.configurations import Configurations
from raftalloc.raft.protocol.core import RaftCore
from raftalloc.raft.protocol.durability_gate import DurabilityGate
from raftalloc.raft.protocol.election import Election
from raftalloc.raft.protocol.follower import Follower
from raftalloc.raft.protocol.interim_leader import InterimLeader
from raftalloc.raft.protocol.lag import LagMeter
from raftalloc.raft.protocol.read_index import ReadIndex
from raftalloc.raft.protocol.replication import Inflights, Replicator
from raftalloc.raft.protocol.snapshot_install import SnapshotReceiver
from raftalloc.raft.protocol.snapshot_send import SnapshotSender
from raftalloc.raft.protocol.successors import Successors
from raftalloc.raft.wal.journal import Journal
from raftalloc.service import series
from raftalloc.service.fsm import outage_meter
from raftalloc.service.fsm.clock import ClusterClock
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.peers import divergence
from raftalloc.service.peers.divergence import SnapshotVerifier
from raftalloc.service.peers.snapshot_transfer import SnapshotTransfer
from raftalloc.service.watch import changes
from tools.simulation.disk import SimulatedFile
from tools.simulation.faults import kinds
from tools.simulation.mutants import pools, raft, rate_limits, sessions, snapshots

if TYPE_CHECKING:
    from collections.abc import Iterator

UNRELIABLE_NETWORK = (
    kinds.PACKET_LOSS,
    kinds.LATENCY,
    kinds.ONE_WAY,
    kinds.ISOLATE,
    kinds.KILL_ON_MESSAGE,
)
DIVERGENT_LOGS = (kinds.FLOOD, kinds.ISOLATE, kinds.ONE_WAY, kinds.LATENCY, kinds.KILL)
PARTITIONS = (
    kinds.ISOLATE,
    kinds.ONE_WAY,
    kinds.RING,
    kinds.PAUSE,
    kinds.LATENCY,
    kinds.CONNECTION_RESET,
)
POWER_FAILURES = (kinds.POWER_LOSS, kinds.KILL_ALL, kinds.SLOW_DISK, kinds.KILL_ON_MESSAGE)
CHANGES = (*kinds.CHANGES, kinds.ISOLATE, kinds.KILL, kinds.LATENCY, kinds.ONE_WAY)
DISK_LOSSES = (kinds.LOST_DISK, kinds.ISOLATE, kinds.LATENCY, kinds.KILL_ON_MESSAGE, kinds.FLOOD)
SNAPSHOTS = (
    kinds.LONG_OUTAGE,
    kinds.LOST_STORE,
    kinds.KILL,
    kinds.POWER_LOSS,
    kinds.KILL_ON_MESSAGE,
    kinds.LATENCY,
)
KILLS = (kinds.KILL, kinds.KILL_ALL, kinds.KILL_ON_MESSAGE, kinds.ISOLATE, kinds.LATENCY)
ALWAYS_TRUNCATE = (
    (Follower, "_skip_held_entries", lambda self, previous, entries: (previous, entries)),
    (LogView, "from_previous", raft.show_any_suffix),
    (Follower, "_must_truncate", lambda self, previous, entries: False),
)


@dataclass(frozen=True, slots=True)
class Mutant:
    """A planted bug. `patches` holds (owner, attribute, replacement); `faults` expose the bug soonest."""

    name: str
    defect: str
    description: str
    patches: tuple[tuple[Any, str, Any], ...]
    faults: tuple[str, ...]


def _wall_clock(self: Any, applied_ms: int) -> int:
    return int(self._clock.wall_ms())


MUTANTS = {
    mutant.name: mutant
    for mutant in (
        Mutant(
            "commit-unverified",
            "S1",
            "a follower commits entries not matched against the leader's log",
            ((Follower, "_limit_commit", lambda self, leader_commit, verified: leader_commit),),
            DIVERGENT_LOGS,
        ),
        Mutant(
            "always-truncate",
            "S2",
            "a follower truncates its log on every append",
            ALWAYS_TRUNCATE,
            UNRELIABLE_NETWORK,
        ),
        Mutant(
            "never-truncate",
            "S2",
            "a follower keeps conflicting entries",
            ((Follower, "_skip_held_entries", raft.keep_conflicts),),
            PARTITIONS,
        ),
        Mutant(
            "no-response-term-check",
            "S3",
            "responses from other terms are accepted",
            ((Replicator, "_is_current", lambda self, response: self._raft.is_leader),),
            UNRELIABLE_NETWORK,
        ),
        Mutant(
            "stale-response-rewinds",
            "S3",
            "a stale response undoes replication progress",
            (
                (Replicator, "_record_progress", raft.rewind),
                *ALWAYS_TRUNCATE,
            ),
            UNRELIABLE_NETWORK,
        ),
        Mutant(
            "duplicate-vote-counts",
            "S12",
            "a duplicated vote counts twice",
            (
                (
                    Election,
                    "_is_new_vote",
                    lambda self, node: node in self._configurations.voter_ids,
                ),
            ),
            (kinds.PACKET_LOSS, kinds.KILL_ON_MESSAGE, kinds.KILL, kinds.ISOLATE),
        ),
        Mutant(
            "vote-not-persisted",
            "S4",
            "a vote is lost on restart",
            ((Election, "on_vote_request", raft.vote_in_memory),),
            KILLS,
        ),
        Mutant(
            "no-sync",
            "S5",
            "writes are never synced",
            ((SimulatedFile, "sync", lambda self: None),),
            POWER_FAILURES,
        ),
        Mutant(
            "send-before-sync",
            "S5",
            "votes and acknowledgements are sent before they are durable",
            (
                (
                    DurabilityGate,
                    "send",
                    lambda self, node, message: self._transport.send(node, message),
                ),
            ),
            POWER_FAILURES,
        ),
        Mutant(
            "unsynced-entry-counts",
            "S5",
            "a leader counts its own unsynced entries toward a quorum",
            ((Journal, "durable_entry", raft.read_unsynced),),
            POWER_FAILURES,
        ),
        Mutant(
            "votes-twice",
            "Raft 5.2",
            "a replica votes more than once per term",
            ((Election, "on_vote_request", raft.vote_again),),
            PARTITIONS,
        ),
        Mutant(
            "no-election-restriction",
            "Raft 5.4.1",
            "a replica votes for a candidate with an outdated log",
            (
                (Election, "is_up_to_date", lambda self, request: True),
                (Election, "on_vote_request", raft.vote_for_any_log),
            ),
            KILLS,
        ),
        Mutant(
            "no-consistency-check",
            "Raft 5.3",
            "a follower skips the log consistency check",
            ((Follower, "on_append", raft.accept_any_previous_term),),
            PARTITIONS,
        ),
        Mutant(
            "commit-without-quorum",
            "Raft 5.3",
            "a leader commits without a quorum",
            ((Adapter, "tick", raft.commit_alone),),
            KILLS,
        ),
        Mutant(
            "commits-old-terms",
            "Raft 5.4.2",
            "a leader commits an earlier term's entry by counting replicas",
            ((Journal, "durable_entry", raft.read_as_current_term),),
            (*PARTITIONS, kinds.KILL, kinds.KILL_ON_MESSAGE),
        ),
        Mutant(
            "no-disk-stall-check",
            "A1",
            "a leader with a stalled disk does not step down",
            ((Election, "check_disk_progress", lambda self: None),),
            (kinds.SLOW_DISK, kinds.ISOLATE),
        ),
        Mutant(
            "keepalive-acknowledges",
            "S5",
            "a response that is sent during a slow sync acknowledges the unsynced entries",
            (
                (
                    DurabilityGate,
                    "send_keepalive",
                    lambda self, node, response: self._transport.send(node, response),
                ),
            ),
            (kinds.THROTTLED_DISK,),
        ),
        Mutant(
            "keepalive-while-hung",
            "A1",
            "a follower with a hung disk keeps its leader in office",
            ((Follower, "_is_sync_slow", lambda self: self._journal.is_writing),),
            (kinds.STALL,),
        ),
        Mutant(
            "slow-votes-ignored",
            "A2",
            "a new campaign begins while the votes of the last are being synced",
            ((Election, "_is_voting", lambda self: False),),
            (kinds.THROTTLED_DISK, kinds.KILL),
        ),
        Mutant(
            "lagging-replica-campaigns",
            "A9",
            "a lagging replica campaigns as early as a current one",
            ((LagMeter, "is_behind", lambda self: False),),
            (kinds.LAG,),
        ),
        Mutant(
            "lagging-successor",
            "A9",
            "leadership is transferred to a voter that has not applied its log",
            ((Successors, "current_voters", lambda self, replica_id="": self._ranked_voters()),),
            (kinds.LAG,),
        ),
        Mutant(
            "no-check-quorum",
            "A1",
            "an isolated leader does not step down",
            ((Adapter, "_build_conf", raft.default_fallback_timeout),),
            (kinds.ISOLATE, kinds.RING),
        ),
        Mutant(
            "read-without-quorum",
            "Raft 8",
            "a leader serves reads without confirming its leadership",
            ((ReadIndex, "_confirmed_round", lambda self: self.round + 1),),
            (kinds.ISOLATE, kinds.PAUSE, kinds.RING, kinds.CLOCK_DRIFT),
        ),
        Mutant(
            "no-pre-vote",
            "A2",
            "a rejoining replica deposes a healthy leader",
            ((Election, "_needs_pre_vote", lambda self: False),),
            (kinds.ISOLATE,),
        ),
        Mutant(
            "non-member-disrupts",
            "Raft 4.2.3",
            "a non-member deposes a healthy leader",
            ((RaftCore, "_is_disruptive", lambda self, node: False),),
            CHANGES,
        ),
        Mutant(
            "concurrent-config-changes",
            "S9",
            "a membership change starts before the previous one commits",
            (
                (ConfChanger, "_is_change_pending", lambda self: False),
                (ConfChanger, "_check_majority_reachable", lambda self, members: None),
            ),
            CHANGES,
        ),
        Mutant(
            "learner-votes",
            "Raft 4.2.1",
            "a learner's vote counts",
            ((Election, "_is_new_vote", lambda self, node: node not in self._votes),),
            CHANGES,
        ),
        Mutant(
            "learner-counts",
            "Raft 4.2.1",
            "a learner counts toward the commit quorum",
            ((Adapter, "set_peers", raft.count_learners),),
            CHANGES,
        ),
        Mutant(
            "removed-counts-itself",
            "Raft 4.2.2",
            "a removed voter counts itself toward a quorum",
            ((Adapter, "set_peers", raft.count_self),),
            CHANGES,
        ),
        Mutant(
            "config-applied-on-commit-only",
            "Raft 4.1",
            "a configuration takes effect only when committed",
            ((Configurations, "_activate", raft.activate_committed),),
            CHANGES,
        ),
        Mutant(
            "wiped-replica-votes",
            "S4",
            "a replica votes after losing its disk",
            (
                (Configurations, "_matches_incarnation", lambda self, node, incarnation: True),
                (Configurations, "may_vote", lambda self: True),
            ),
            DISK_LOSSES,
        ),
        Mutant(
            "snapshot-clears-log",
            "S13",
            "installing a snapshot discards later entries",
            ((Journal, "install", snapshots.clear_always),),
            SNAPSHOTS,
        ),
        Mutant(
            "older-snapshot-wins",
            "S14",
            "a stale snapshot replaces newer state",
            ((SnapshotReceiver, "_needs_snapshot", lambda self, index: True),),
            (kinds.LONG_OUTAGE, kinds.PACKET_LOSS, kinds.LATENCY, kinds.KILL_ON_MESSAGE),
        ),
        Mutant(
            "compact-unsynced",
            "durability",
            "the log is compacted before the snapshot is synced",
            ((Engine, "_queue_snapshot", snapshots.compact_unsynced),),
            (kinds.POWER_LOSS, kinds.KILL_ALL, kinds.KILL),
        ),
        Mutant(
            "snapshot-not-persisted",
            "Raft 7",
            "a snapshot is installed without being persisted",
            ((SnapshotTransfer, "persist_snapshot", snapshots.keep_in_memory),),
            SNAPSHOTS,
        ),
        Mutant(
            "apply-while-installing",
            "Raft 7",
            "entries are applied during snapshot installation",
            ((Applier, "is_paused", property(lambda self: self.needed_snapshot_index > 0)),),
            (*SNAPSHOTS, kinds.KILL_ALL, kinds.ISOLATE),
        ),
        Mutant(
            "leads-without-state",
            "S8",
            "a replica without state campaigns",
            ((InterimLeader, "may_lead", lambda self, timeouts: True),),
            (kinds.LOST_STORE, kinds.KILL, kinds.KILL_ALL),
        ),
        Mutant(
            "no-interim-leader",
            "S8",
            "a replica with the longest log but no state never becomes interim leader",
            ((InterimLeader, "on_outdated_candidate", lambda self, request: None),),
            (kinds.LOST_STORE, kinds.KILL_ALL, kinds.LONG_OUTAGE),
        ),
        Mutant(
            "no-snapshots-sent",
            "Raft 7",
            "a follower behind the compacted log gets no snapshot",
            ((SnapshotSender, "send", snapshots.send_nothing),),
            (kinds.LONG_OUTAGE, kinds.KILL),
        ),
        Mutant(
            "compaction-restarts-transfer",
            "A3",
            "compaction restarts snapshot transfers",
            ((SnapshotSender, "compact", snapshots.restart_transfers),),
            (kinds.LONG_OUTAGE, kinds.LATENCY),
        ),
        Mutant(
            "no-flow-control",
            "A8",
            "replication has no flow control",
            (
                (
                    Inflights,
                    "is_open",
                    property(lambda self: not (self.probing and self.probe_sent)),
                ),
            ),
            (kinds.LONG_OUTAGE, kinds.LATENCY),
        ),
        Mutant(
            "no-idempotency",
            "exactly-once",
            "a retried command is applied again",
            ((machine, "lookup_outcome", lambda state, envelope: None),),
            KILLS,
        ),
        Mutant(
            "acknowledged-forgotten",
            "exactly-once",
            "a late duplicate of an acknowledged call counts as a first attempt",
            ((idempotency, "_lookup_by_sequence", sessions.lookup_without_floor),),
            KILLS,
        ),
        Mutant(
            "closed-session-accepted",
            "exactly-once",
            "a call on a closed session counts as a first attempt",
            ((idempotency, "_lookup_by_sequence", sessions.lookup_without_session_check),),
            KILLS,
        ),
        Mutant(
            "wall-clock",
            "cluster time",
            "entries are timestamped with the wall clock",
            ((ClusterClock, "stamp", _wall_clock),),
            (kinds.CLOCK_JUMP, kinds.KILL),
        ),
        Mutant(
            "outage-expires-sessions",
            "cluster time",
            "time without a leader counts toward session expiry",
            ((Sessions, "extend_retention", lambda self, gap_ms, now_ms: None),),
            (kinds.CLOCK_JUMP, kinds.KILL),
        ),
        Mutant(
            "stall-ignored",
            "cluster time",
            "a stall of the leader counts toward leases and heartbeat timeouts",
            ((outage_meter, "LATENCY_SECONDS", math.inf),),
            (kinds.STALL,),
        ),
        Mutant(
            "stalled-time-published",
            "cluster time",
            "a stalled leader publishes its clock, which hides the stall from a successor",
            ((outage_meter.OutageMeter, "is_serving", True),),
            (kinds.STALL,),
        ),
        Mutant(
            "no-divergence-check",
            "divergence",
            "digests are not compared, so a bit flip goes undetected",
            (
                (
                    divergence,
                    "compare_digests",
                    lambda own, others, needed: divergence.DigestVerdict.AGREED,
                ),
            ),
            (kinds.BIT_FLIP, kinds.LATENCY),
        ),
        Mutant(
            "unverified-snapshot-sent",
            "divergence",
            "a leader sends a snapshot before a majority confirms its digest",
            ((SnapshotVerifier, "can_send", lambda self, index: True),),
            (kinds.BIT_FLIP, kinds.LONG_OUTAGE, kinds.KILL, kinds.ISOLATE, kinds.LATENCY),
        ),
        Mutant(
            "expired-hold-refunded",
            "rate limits",
            "an expired hold is refunded instead of charged",
            ((timers, "fire", rate_limits.refund_expired_hold),),
            (kinds.KILL, kinds.LATENCY),
        ),
        Mutant(
            "notice-dropped",
            "notices",
            "an entry wakes no long poll",
            ((changes, "_changed_ids", lambda _records: []),),
            (kinds.LEADER_TRANSFER,),
        ),
        Mutant(
            "holds-forgotten",
            "rate limits",
            "a new leader forgets all holds",
            ((dispatch, "apply_leader_change", rate_limits.forget_holds),),
            (kinds.KILL, kinds.KILL_ALL, kinds.LEADER_TRANSFER),
        ),
        Mutant(
            "budget-holds-ignored",
            "budgets",
            "a draw is funded from money that is held for other calls",
            ((spending, "held_for_calls", lambda state, quota, workflow, kind: 0),),
            (kinds.KILL, kinds.LATENCY),
        ),
        Mutant(
            "draw-never-retried",
            "rate limits",
            "a limiter waits forever for a failed draw",
            ((LimiterState, "on_error", lambda self, error, now: None),),
            KILLS,
        ),
        Mutant(
            "trigger-refired",
            "reservations",
            "a retried trigger is applied again",
            ((machine, "lookup_outcome", pools.forget_triggers),),
            (kinds.EDGE,),
        ),
        Mutant(
            "occurrence-skipped",
            "reservations",
            "a leader resumes a series one occurrence too late",
            ((series, "extension", pools.skip_an_occurrence),),
            (kinds.EDGE,),
        ),
        Mutant(
            "occurrence-rebooked",
            "reservations",
            "a series does not remember how far it is booked",
            ((Template, "through_ms", property(lambda self: 0, lambda self, value: None)),),
            (kinds.EDGE,),
        ),
        Mutant(
            "reservations-ignored",
            "reservations",
            "placement ignores the capacity that reservations have booked",
            ((Bookings, "replace", lambda self, reservation_id, bookings: None),),
            (kinds.EDGE,),
        ),
        Mutant(
            "no-pool-isolation",
            "pools",
            "a dedicated pool admits every tenant",
            ((Fleet, "access_mask", pools.open_every_pool),),
            (kinds.EDGE,),
        ),
        Mutant(
            "orders-forgotten",
            "pools",
            "nodes are ordered again while earlier orders are open",
            ((scaling, "plan_scaling", pools.ignore_open_orders),),
            (kinds.EDGE,),
        ),
        Mutant(
            "orders-repeated",
            "pools",
            "ScalePool returns an open order of another call",
            ((scaling, "scale_pool", pools.repeat_open_orders),),
            (kinds.EDGE,),
        ),
        Mutant(
            "stock",
            "S1-S3, S12",
            "pysyncobj's unmodified handlers",
            (
                (RaftCore, "handle", raft.handle_unchecked),
                (LogView, "from_previous", raft.show_any_suffix),
                (Election, "_needs_pre_vote", lambda self: False),
            ),
            UNRELIABLE_NETWORK,
        ),
    )
}


@contextlib.contextmanager
def apply_mutant(name: str) -> Iterator[None]:
    """Apply the named mutant within the context. An empty name applies none."""
    if not name:
        yield
        return
    with contextlib.ExitStack() as stack:
        for owner, attribute, replacement in MUTANTS[name].patches:
            inherited = attribute not in vars(owner)
            stack.callback(_restore, owner, attribute, getattr(owner, attribute), inherited)
            setattr(owner, attribute, replacement)
        yield


def _restore(owner: Any, attribute: str, before: Any, inherited: bool) -> None:
    if inherited:
        delattr(owner, attribute)
    else:
        setattr(owner, attribute, before)
