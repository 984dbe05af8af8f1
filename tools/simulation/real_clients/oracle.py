"""Check what callers believe against the committed log and the injected faults.

| Name | Property |
|---|---|
| overlap | Of two blocks on one unit or under one key, one has a lower token and a grant that has ended. |
| unwarned | `lost` is set by the time that a lease expires, unless the holder's clock has stopped. |
| uninformed | A holder learns of any end at its next contact with the cluster. |
| foreign-write | No process changes a request that another made. |
| false-loss | A handle reports a definite loss only of a grant that has ended. |
| needless-expiry | A holder that can renew keeps its grant. |
| retry | A key gets another request only after an expiry, and a dead caller's retry is not rejected. |
| slow-retry | Without a recent fault, a retry makes its request within two seconds of the expiry. |
| leak | Nothing is held once all callers have left and their leases have run out. |
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import combinations, pairwise, product
from typing import TYPE_CHECKING

from raftalloc.client.handles.waiting.deadline import CONGESTED_PAUSE_S_MAX
from raftalloc.core.model.events import LEASE_EXPIRED
from tools.simulation.real_clients.process import ALLOCATE_ONLY, Periods

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.handles.allocation import Allocation
    from raftalloc.errors import Rejected
    from tools.simulation.loop import VirtualLoop
    from tools.simulation.real_clients.ledger import Grant, Ledger, Request, Write
    from tools.simulation.real_clients.process import ClientProcess

WARNING_SECONDS = 0.1
"""How much later than the expiry a warning may come."""
RETRY_SECONDS = 2.0
CONTACT_SECONDS = 6.0
"""The time that a call may take after a fault: the rest of a lost attempt's timeout, and a backoff."""


@dataclass(eq=False)
class Block:
    """A caller inside `async with acquire(...)`."""

    process: ClientProcess
    key: str | None
    handle: Allocation
    called_at: float


class HolderOracle:
    def __init__(
        self, loop: VirtualLoop, ledger: Ledger, report: Callable[[str, str], None]
    ) -> None:
        self._loop = loop
        self._ledger = ledger
        self._report = report
        self.blocks: list[Block] = []
        self.outages = Periods()
        """When a client may have been unable to find a leader."""

    @property
    def now(self) -> float:
        return self._loop.now

    def check_write(self, write: Write) -> None:
        if write.sender is not write.request.owner:
            detail = f"{write.name} of {write.sender.name} changes request {write.request.id}"
            self._report("foreign-write", detail)

    def check_blocks(self) -> None:
        blocks = [each for each in self.blocks if not each.process.is_dead]
        for one, other in combinations(blocks, 2):
            self._check_overlap(one, other)
        for block in blocks:
            for member in block.handle.members:
                self._check_belief(block, member)

    def check_rejection(self, agent_id: str, error: Rejected, called_at: float) -> None:
        """Check the reason for which a caller with a key was turned away."""
        requests = self._ledger.requests_of(agent_id)
        was_renewed = any(each.renewed_at >= called_at for each in requests)
        if "is using request" in error.message and not was_renewed:
            self._report("retry", f"the caller of {agent_id} counts as alive without a renewal")
        only_expired = all(each.end_reasons == {LEASE_EXPIRED} for each in requests)
        if error.code in ("ALREADY_ENDED", LEASE_EXPIRED) and only_expired:
            self._report("retry", f"{agent_id} never finished, but its retry gets: {error.message}")
        is_final = "outcome stands" in error.message and error.code in ("ALREADY_ENDED", "DEADLINE")
        if is_final and any(
            each.handle.agent_id == agent_id and self._is_held(each) for each in self.blocks
        ):
            self._report("retry", f"{agent_id} still runs, but its duplicate gets: {error.message}")

    def check_promptness(self, block: Block) -> None:
        request = self._ledger.grants[block.handle.id].request
        earlier = [
            each for each in self._ledger.requests_of(request.agent_id) if each.id < request.id
        ]
        if not (block.key and earlier):
            return
        possible_at = max(earlier[-1].ended_at, block.called_at)
        has_fault = self._fault_seconds(
            block.process, possible_at - CONGESTED_PAUSE_S_MAX, request.made_at
        )
        if request.made_at > possible_at + RETRY_SECONDS and not has_fault:
            self._report("slow-retry", f"{block.process.name} is late to repeat {request.agent_id}")

    def check_key(self, agent_id: str) -> None:
        for earlier, later in pairwise(self._ledger.requests_of(agent_id)):
            end_reasons = earlier.end_reasons | {each.end_reason for each in earlier.grants}
            if LEASE_EXPIRED not in end_reasons:
                self._report("retry", f"{agent_id} runs again as {later.id} without an expiry")

    def find_leaks(self) -> list[Request]:
        """Return the live requests, except those that a dead process holds without a lease."""
        return [
            each
            for each in self._ledger.requests.values()
            if each.is_live and (each.has_lease or not (each.owner and each.owner.is_dead))
        ]

    def _is_held(self, block: Block) -> bool:
        return not any(self._ledger.grants[each.id].end_reason for each in block.handle.members)

    def _check_overlap(self, one: Block, other: Block) -> None:
        shares_key = one.key is not None and one.key == other.key
        for pair in product(one.handle.members, other.handle.members):
            lower, higher = sorted(pair, key=lambda member: member.fencing_token)
            shares_unit = lower.node_id != "" and lower.node_id == higher.node_id
            has_ended = bool(self._ledger.grants[lower.id].end_reason)
            is_fenced = has_ended and lower.fencing_token < higher.fencing_token
            if (shares_key or shares_unit) and not is_fenced:
                names = f"{one.process.name} and {other.process.name}"
                self._report("overlap", f"{names} run on allocations {lower.id} and {higher.id}")

    def _check_belief(self, block: Block, member: Allocation) -> None:
        grant = self._ledger.grants[member.id]
        subject = f"{block.process.name}, with allocation {member.id} of {member.agent_id},"
        lost = member.lost
        knows_loss = lost is not None and getattr(lost, "code", "") != "LEASE_UNCONFIRMED"
        if not grant.end_reason:
            if knows_loss:
                self._report("false-loss", f"{subject} reports: {lost}")
            return
        if not knows_loss and self._has_had_contact(block.process, grant):
            self._report("uninformed", f"{subject} has not learned of {grant.end_reason}")
        if grant.end_reason != LEASE_EXPIRED:
            return
        if lost is None and self._can_know_of_expiry(block, grant):
            self._report("unwarned", f"{subject} runs past its lease")
        if self._could_renew(block.process, grant):
            self._report("needless-expiry", f"{subject} did not renew")

    def _has_had_contact(self, process: ClientProcess, grant: Grant) -> bool:
        """Return whether a renewal interval has passed without a fault, since the grant ended."""
        if process.principal == ALLOCATE_ONLY and not grant.event.lease_ttl_ms:
            return False  # It neither renews nor may read.
        now = self._loop.now
        since = now - (grant.event.lease_ttl_ms / 3000 or 10) - CONTACT_SECONDS
        return grant.ended_at < since and not self._fault_seconds(process, since, now)

    def _can_know_of_expiry(self, block: Block, grant: Grant) -> bool:
        now = self._loop.now
        since = now - WARNING_SECONDS
        has_run = grant.ended_at < since and not block.process.stopped.seconds_within(since, now)
        return has_run and not block.process.suspended.seconds_within(block.called_at, now)

    def _could_renew(self, process: ClientProcess, grant: Grant) -> bool:
        """An outage is no excuse, because the cluster extends the lease by its length."""
        impaired_seconds = process.impaired.seconds_within(grant.renewed_at, grant.ended_at)
        return impaired_seconds < grant.event.lease_ttl_ms / 3000

    def _fault_seconds(self, process: ClientProcess, start: float, end: float) -> float:
        return process.impaired.seconds_within(start, end) + self.outages.seconds_within(start, end)
