"""Check the replicas' event logs against the acknowledgements that clients received.

The checks are pure functions and use no counter, digest or invariant computed by a server. Each
returns a list of violations:

- `find_lost`: an acknowledged grant, release or queued request is missing from a log.
- `find_duplicates`: a job got too many grants, or an allocation id or fencing token was reused.
- `find_over_capacity`: a grant overcommitted a node, device, provider or quota (`ledger.py`).
- `find_disagreements`: logs differ between replicas, have gaps or are out of order.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo.ledger import Ledger
from raftalloc.cli.commands.demo.log import Log, Violation

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftalloc.cli.commands.demo.log import ParsedEvent

DISAGREEMENTS_MAX: Final = 10
"""Maximum number of differences reported per pair of logs."""


@dataclass(slots=True)
class Acknowledgements:
    """The requests that clients sent and the acknowledgements they received.

    Each job has its own workflow, so duplicate grants are detected independently of idempotency
    keys.

    Attributes:
        asked: Number of members requested, by workflow.
        grants: (fencing token or 0 if unknown, workflow), by allocation id.
        queued: Workflow by request id.
        released: Ids of released allocations.
        permits: Event loop times before and after each successful rate limiter `acquire`.
    """

    asked: dict[str, int] = field(default_factory=dict)
    grants: dict[int, tuple[int, str]] = field(default_factory=dict)
    queued: dict[int, str] = field(default_factory=dict)
    released: set[int] = field(default_factory=set)
    permits: list[tuple[float, float]] = field(default_factory=list)

    def count(self) -> int:
        """Return the number of acknowledged grants."""
        return len(self.grants)


def find_lost(acknowledged: Acknowledgements, logs: Mapping[str, Log]) -> list[Violation]:
    """Find acknowledged operations that are missing from any replica's log."""
    return [
        violation
        for replica, log in logs.items()
        for violation in _find_lost_in_log(acknowledged, replica, log)
    ]


def _find_lost_in_log(
    acknowledged: Acknowledgements, replica: str, log: Log
) -> Iterable[Violation]:
    tokens = {e.get_int("allocation_id"): e.get_int("token") for e in log if e.type == "Granted"}
    queued_ids = {e.get_int("request_id") for e in log if e.type == "Queued"}
    released_ids = {
        e.get_int("allocation_id")
        for e in log
        if e.type == "Ended" and e.get_str("reason") == "RELEASED"
    }
    for allocation_id, (token, workflow) in acknowledged.grants.items():
        # A retry that arrives after the allocation has ended returns no token.
        if allocation_id not in tokens or token not in (0, tokens[allocation_id]):
            yield Violation(
                "lost", replica, 0, f"grant {allocation_id} with token {token} ({workflow})"
            )
    for request_id, workflow in acknowledged.queued.items():
        if request_id not in queued_ids:
            yield Violation("lost", replica, 0, f"queued request {request_id} ({workflow})")
    for allocation_id in acknowledged.released:
        if allocation_id not in released_ids:
            yield Violation("lost", replica, 0, f"release of {allocation_id}")


def find_duplicates(acknowledged: Acknowledgements, logs: Mapping[str, Log]) -> list[Violation]:
    """Find duplicate grants, ids, fencing tokens and command executions."""
    return [
        violation
        for replica, log in logs.items()
        for violation in _find_duplicates_in_log(acknowledged.asked, replica, log)
    ]


def _find_duplicates_in_log(
    requested: Mapping[str, int], replica: str, log: Log
) -> Iterable[Violation]:
    grants = [event for event in log if event.type == "Granted"]
    workflows: Counter[str] = Counter()
    ids: Counter[int] = Counter()
    previous_token = 0
    for event in grants:
        workflow = event.get_str("workflow_id")
        allocation_id = event.get_int("allocation_id")
        token = event.get_int("token")
        workflows[workflow] += 1
        ids[allocation_id] += 1
        if workflow in requested and workflows[workflow] == requested[workflow] + 1:
            message = (
                f"job {workflow} requested {requested[workflow]} allocations but was granted more"
            )
            yield Violation("duplicated", replica, event.index, message)
        if ids[allocation_id] == 2:
            yield Violation(
                "duplicated", replica, event.index, f"allocation id {allocation_id} issued twice"
            )
        if token <= previous_token:
            message = f"fencing token {token} after {previous_token}: tokens must strictly increase"
            yield Violation("duplicated", replica, event.index, message)
        previous_token = max(token, previous_token)
    yield from _find_repeated_commands(replica, log)


def _find_repeated_commands(replica: str, log: Log) -> Iterable[Violation]:
    attempts: Counter[tuple[int, int, str]] = Counter()
    for event in log:
        if event.type != "Answered":
            continue
        attempt = (event.get_int("session"), event.get_int("sequence"), event.get_str("key"))
        attempts[attempt] += 1
        # A free-form key may be reused a day after it expires; a session sequence number never is.
        if attempts[attempt] == 2:
            yield Violation(
                "duplicated",
                replica,
                event.index,
                f"command with idempotency key {attempt} applied twice",
            )


def find_over_capacity(logs: Mapping[str, Log]) -> list[Violation]:
    """Find grants that exceeded capacity at any point in a log."""
    violations = []
    for replica, log in logs.items():
        ledger = Ledger(replica)
        for event in log:
            ledger.apply(event)
        violations += ledger.violations
    return violations


def find_disagreements(logs: Mapping[str, Log]) -> list[Violation]:
    """Find differences between the logs, and gaps or misordered events within each."""
    violations = [
        violation for replica, log in logs.items() for violation in _find_out_of_order(replica, log)
    ]
    replicas = list(logs)
    for replica in replicas[1:]:
        violations += _compare_logs(replicas[0], logs[replicas[0]], replica, logs[replica])
    return violations


def _find_out_of_order(replica: str, log: Sequence[ParsedEvent]) -> Iterable[Violation]:
    previous = (0, -1)
    for event in log:
        position = (event.index, event.sequence)
        follows = position == (previous[0], previous[1] + 1) or (
            position[0] > previous[0] and position[1] == 0
        )
        if not follows:
            yield Violation(
                "disagreement",
                replica,
                event.index,
                f"event {position} is out of sequence after {previous}",
            )
        previous = position


def _compare_logs(first: str, ours: Log, replica: str, theirs: Log) -> list[Violation]:
    violations = [
        Violation(
            "disagreement",
            replica,
            a.index,
            f"event {a.sequence} is {b.type} {b.index}/{b.sequence} here, {a.type} on {first}",
        )
        for a, b in zip(ours, theirs, strict=False)
        if a != b
    ]
    if len(ours) != len(theirs):
        message = f"{len(theirs)} events here, {len(ours)} on {first}"
        violations.insert(0, Violation("disagreement", replica, 0, message))
    return violations[:DISAGREEMENTS_MAX]
