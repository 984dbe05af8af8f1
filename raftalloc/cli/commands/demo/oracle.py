"""Check the replicas' event logs against the acknowledgements that clients received.

The checks are pure functions and use no counter, digest or invariant computed by a server. Each
returns a list of violations:

- `find_lost`: an acknowledged grant, release or queued request is missing from a log.
- `find_duplicates`: a job got too many grants, or an allocation id or fencing token was reused.
- `find_over_capacity`: a grant overcommitted a node, device, provider or quota (`ledger.py`).
- `find_disagreements`: logs differ between replicas, have gaps or are out of order.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo.ledger import Ledger
from raftalloc.cli.commands.demo.log import Fault, Log

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftalloc.cli.commands.demo.log import Seen

DISAGREEMENTS_MAX: Final = 10
"""Maximum number of differences reported per pair of logs."""


@dataclass(slots=True)
class Acknowledged:
    """The requests that clients sent and the acknowledgements they received.

    Each job has its own workflow, so duplicate grants are detected independently of idempotency
    keys.

    Attributes:
        asked: Number of members requested, by workflow.
        grants: (fencing token or 0 if unknown, workflow), by allocation id.
        queued: Workflow by request id.
        released: Ids of released allocations.
    """

    asked: dict[str, int] = field(default_factory=dict)
    grants: dict[int, tuple[int, str]] = field(default_factory=dict)
    queued: dict[int, str] = field(default_factory=dict)
    released: set[int] = field(default_factory=set)

    def count(self) -> int:
        """Return the number of acknowledged grants."""
        return len(self.grants)


def lost(acknowledged: Acknowledged, logs: Mapping[str, Log]) -> list[Fault]:
    """Find acknowledged operations that are missing from any replica's log."""
    return [
        fault for replica, log in logs.items() for fault in _lost_in(acknowledged, replica, log)
    ]


def _lost_in(acknowledged: Acknowledged, replica: str, log: Log) -> Iterable[Fault]:
    tokens = {e.number("allocation_id"): e.number("token") for e in log if e.type == "Granted"}
    waits = {e.number("request_id") for e in log if e.type == "Queued"}
    ends = {
        e.number("allocation_id")
        for e in log
        if e.type == "Ended" and e.text("reason") == "RELEASED"
    }
    for allocation_id, (token, workflow) in acknowledged.grants.items():
        # A retry that arrives after the allocation has ended returns no token.
        if allocation_id not in tokens or token not in (0, tokens[allocation_id]):
            yield Fault(
                "lost", replica, 0, f"grant {allocation_id} with token {token} ({workflow})"
            )
    for request_id, workflow in acknowledged.queued.items():
        if request_id not in waits:
            yield Fault("lost", replica, 0, f"queued request {request_id} ({workflow})")
    for allocation_id in acknowledged.released:
        if allocation_id not in ends:
            yield Fault("lost", replica, 0, f"release of {allocation_id}")


def duplicated(acknowledged: Acknowledged, logs: Mapping[str, Log]) -> list[Fault]:
    """Find duplicate grants, ids, fencing tokens and command executions."""
    return [
        fault
        for replica, log in logs.items()
        for fault in _duplicated_in(acknowledged.asked, replica, log)
    ]


def _duplicated_in(asked: Mapping[str, int], replica: str, log: Log) -> Iterable[Fault]:
    grants = [event for event in log if event.type == "Granted"]
    workflows: Counter[str] = Counter()
    ids: Counter[int] = Counter()
    token_before = 0
    for event in grants:
        workflow, allocation_id, token = (
            event.text("workflow_id"),
            event.number("allocation_id"),
            event.number("token"),
        )
        workflows[workflow] += 1
        ids[allocation_id] += 1
        if workflow in asked and workflows[workflow] == asked[workflow] + 1:
            message = f"job {workflow} requested {asked[workflow]} allocations but was granted more"
            yield Fault("duplicated", replica, event.index, message)
        if ids[allocation_id] == 2:
            yield Fault(
                "duplicated", replica, event.index, f"allocation id {allocation_id} issued twice"
            )
        if token <= token_before:
            message = f"fencing token {token} after {token_before}: tokens must strictly increase"
            yield Fault("duplicated", replica, event.index, message)
        token_before = max(token, token_before)
    yield from _answered_twice(replica, log)


def _answered_twice(replica: str, log: Log) -> Iterable[Fault]:
    attempts: Counter[tuple[int, int, str]] = Counter()
    for event in log:
        if event.type != "Answered":
            continue
        attempt = (event.number("session"), event.number("sequence"), event.text("key"))
        attempts[attempt] += 1
        # A free-form key may be reused a day after it expires; a session sequence number never is.
        if attempts[attempt] == 2:
            yield Fault(
                "duplicated",
                replica,
                event.index,
                f"command with idempotency key {attempt} applied twice",
            )


def over_capacity(logs: Mapping[str, Log]) -> list[Fault]:
    """Find grants that exceeded capacity at any point in a log."""
    faults = []
    for replica, log in logs.items():
        ledger = Ledger(replica)
        for event in log:
            ledger.take(event)
        faults += ledger.faults
    return faults


def disagreements(logs: Mapping[str, Log]) -> list[Fault]:
    """Find differences between the logs, and gaps or misordered events within each."""
    faults = [fault for replica, log in logs.items() for fault in _out_of_order(replica, log)]
    replicas = list(logs)
    for replica in replicas[1:]:
        faults += _differences(replicas[0], logs[replicas[0]], replica, logs[replica])
    return faults


def _out_of_order(replica: str, log: Sequence[Seen]) -> Iterable[Fault]:
    before = (0, -1)
    for event in log:
        at = (event.index, event.sequence)
        follows = at == (before[0], before[1] + 1) or (at[0] > before[0] and at[1] == 0)
        if not follows:
            yield Fault(
                "disagreement",
                replica,
                event.index,
                f"event {at} is out of sequence after {before}",
            )
        before = at


def _differences(first: str, ours: Log, replica: str, theirs: Log) -> list[Fault]:
    faults = [
        Fault(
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
        faults.insert(0, Fault("disagreement", replica, 0, message))
    return faults[:DISAGREEMENTS_MAX]
