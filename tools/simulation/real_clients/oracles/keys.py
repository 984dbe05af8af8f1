"""Check the callers that share an idempotency key.

| Name | Property |
|---|---|
| retry | A key gets another request only after the last has expired in full. A dead caller's retry is not rejected. |
| slow-retry | Without a recent fault, a retry makes its request within two seconds of the expiry. |
"""

from itertools import pairwise
from typing import TYPE_CHECKING

from raftalloc.client.handles.waiting.deadline import CONGESTED_PAUSE_S_MAX
from raftalloc.core.model.events import DRAINED, LEASE_EXPIRED
from tools.simulation.real_clients.oracles.base import PROMPT_SECONDS
from tools.simulation.real_clients.process import ALLOCATE_ONLY

if TYPE_CHECKING:
    from raftalloc.errors import Rejected
    from tools.simulation.real_clients.calls import Call
    from tools.simulation.real_clients.oracles.base import Facts


class KeyOracle:
    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._ledger = facts.ledger
        self._report = facts.report

    def check_rejection(self, call: Call, error: Rejected) -> None:
        """Check the reason for which a caller with a key was turned away."""
        agent_id = call.agent_id
        requests = self._ledger.requests_of(agent_id)
        was_renewed = any(each.renewed_at >= call.called_at for each in requests)
        if "is using request" in error.message and not was_renewed:
            self._report("retry", f"the caller of {agent_id} counts as alive without a renewal")
        only_expired = all(each.end_reasons == {LEASE_EXPIRED} for each in requests)
        # A drain that overtakes a migration leaves no link to the replacement, so its end is final.
        is_drained = any(grant.end_reason == DRAINED for each in requests for grant in each.grants)
        if error.code in ("ALREADY_ENDED", LEASE_EXPIRED) and only_expired and not is_drained:
            self._report("retry", f"{agent_id} never finished, but its retry gets: {error.message}")
        is_final = "outcome stands" in error.message and error.code in ("ALREADY_ENDED", "DEADLINE")
        if is_final and any(
            each.agent_id == agent_id and self._is_held(each) for each in self._facts.calls.blocks
        ):
            self._report("retry", f"{agent_id} still runs, but its duplicate gets: {error.message}")

    def check_promptness(self, block: Call) -> None:
        request = self._ledger.grants[block.members[0].id].request
        earlier = [
            each for each in self._ledger.requests_of(request.agent_id) if each.id < request.id
        ]
        if not earlier:
            return
        possible_at = max(earlier[-1].ended_at, block.called_at)
        since = possible_at - CONGESTED_PAUSE_S_MAX
        has_fault = self._facts.has_fault(block.process, since, request.made_at)
        if request.made_at > possible_at + PROMPT_SECONDS and not has_fault:
            self._report("slow-retry", f"{block} is late to repeat its request")

    def check_key(self, agent_id: str) -> None:
        for earlier, later in pairwise(self._ledger.requests_of(agent_id)):
            end_reasons = earlier.end_reasons | {each.end_reason for each in earlier.grants}
            if LEASE_EXPIRED not in end_reasons:
                self._report("retry", f"{agent_id} runs again as {later.id} without an expiry")
            # A role that may not read can neither use a replacement nor wait for it.
            owner = earlier.owners[0]
            is_hidden = (
                owner
                and owner.principal == ALLOCATE_ONLY
                and any(each.original for each in earlier.grants)
            )
            if not is_hidden and (earlier.is_live or earlier.ended_at > later.made_at):
                self._report("retry", f"{agent_id} runs again as {later.id} beside {earlier.id}")

    def _is_held(self, block: Call) -> bool:
        return not any(self._ledger.grants[each.id].end_reason for each in block.members)
