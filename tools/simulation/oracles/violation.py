"""The error that oracles raise, which names one of these requirements:

- `election-safety`, `single-vote`, `election-quorum`: A term has at most one leader, elected by a majority. A
  replica votes once per term, across restarts.
- `log-matching`, `leader-completeness`, `state-machine-safety`: The Raft properties of these names hold.
- `commit-safety`: A committed entry never changes or disappears, and only committed entries are compacted.
- `configuration`: A replica uses the last configuration in its log.
- `durability`: Votes and entries are on disk before they are acknowledged or counted.
- `stale-leader`, `check-quorum`: A superseded or isolated leader steps down.
- `stale-read`, `lost-write`: Reads are linearizable, and every response matches the log.
- `exactly-once`, `session-retention`, `late-duplicate`: A retried command is applied once, and its record
  does not expire early. Once it is acknowledged or its session is closed, a duplicate is rejected.
- `digests`, `false-divergence`: Replicas have equal state at equal indices, and a healthy one is not reported
  as diverged.
- `history`, `state-recovery`: Stored events are complete and lead to the state. After a restart, the state
  reaches the start of the log.
- `invariants`, `monotonic-time`: The core's invariants hold, and cluster time never goes backwards.
- `majority-time`: Cluster time catches up with a majority's wall clocks, and a minority cannot move it ahead.
- `paused-state`: No code outside the gate uses the state or its tables while an entry is half applied.
- `notice`: A long poll returns once its allocation or request changes, or its replica stops leading. A third
  of the seeds check this, and delay one caller's renewals.
- `lease`: Under the fault `stall`, a holder, a waiter and a node that keep renewing lose nothing, and an
  abandoned lease expires.
- `plaintext`: An encrypted disk shows no names.
- `crash`: No replica with a healthy disk stops, and no rate limiter raises an exception.
- `liveness`: The cluster commits and converges within 15 simulated seconds of the last fault.
- `budget-bound`, `budget-use`: Limiters that race for a budget never exceed it, and no call that fits is
  refused before a hold can have expired. One seed in six.
- `rate-bound`, `rate-liveness`: A shared rate limit holds and recovers.

The `edge` fault, drawn in a third of the seeds, adds dedicated, shared and elastic pools, every kind of
reservation and two competing autoscalers. It kills the leader just before or after a window's start or end, a
trigger, an order or the extension of a series. Series recur every 4 seconds and are booked three occurrences
ahead. These checks follow the events of every entry, except after a bit flip:

- `trigger`: A conditional reservation fires once when its condition is met. A retried call reports the first
  result.
- `occurrence`: Each occurrence is booked once or reported, unless its window passes before a leader can
  extend the series.
- `isolation`: No grant, growth or reservation lands in a pool that is closed to its tenant.
- `guarantee`: A reservation is open throughout its window. Only work under a preemption notice may hold its
  capacity.
- `orders`: A node is ordered once and returned by one `ScalePool` call. Open orders never outnumber the
  waiting members.
"""


class Violation(Exception):
    """A checked property does not hold. The first violation ends the run."""

    def __init__(self, oracle: str, detail: str) -> None:
        super().__init__(f"{oracle}: {detail}")
        self.oracle = oracle
        self.detail = detail
