"""Compare two requests in the queue order. One of them may be new."""

from raftalloc.core.fairshare import agents, counting, drf, nominal, team_turns
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.order import victims
from raftalloc.core.scheduler.order.classes import priority_class, slot_classes
from raftalloc.core.scheduler.order.requesters import ranking_key
from raftalloc.core.state.queue.agent_turns import AgentTurn
from raftalloc.core.state.queue.order import KEYS, ByField
from raftalloc.core.state.queue.pending import OVERDUE, PendingRequest
from raftalloc.core.state.quotas.shares import compare_share_paths
from raftalloc.core.state.root import State


def is_ahead(state: State, pending: PendingRequest, queued: Queued) -> bool:
    """Return whether `pending` ranks before `queued`, which may be new or pending."""
    return QueueRank(state, queued).is_behind(pending)


class QueueRank:
    """The rank of a new or pending request. Valid only while the state is unchanged.

    A new request ranks as if it were pending, since it can make a kind contested.
    """

    def __init__(self, state: State, queued: Queued) -> None:
        is_new = queued.request_id not in state.queue.requests
        if queued.reservation_id and not is_new:  # Its fleet part has another agent type.
            queued = state.queue.requests[queued.request_id].queued
        self._state = state
        self._request_id = queued.request_id
        self._comparison = _Comparison(state, queued, is_new=is_new)
        self._ranked = self._ranked_as(queued)

    def has_best_class(self) -> bool:
        """Return whether every bucket is of a lower class, which is cheaper to learn than their order."""
        classes = slot_classes(self._state)
        return bool(classes.item(classes.argmax()) < _class_of(self._state, self._ranked))

    def is_behind(self, pending: PendingRequest) -> bool:
        """Return whether this request ranks after `pending`."""
        order = self._comparison.compare(self._ranked_as(pending.queued), self._ranked)
        return order < 0 if order else pending.queued.request_id < self._request_id

    def _ranked_as(self, queued: Queued) -> Queued:
        if not queued.behind:
            return queued
        return victims.ranked_as(self._state, queued, self._comparison.precedes)


class _Comparison:
    """Implements `order.Requests` for a pair. A negative result puts the first request first."""

    def __init__(self, state: State, queued: Queued, *, is_new: bool) -> None:
        self._new = queued if is_new else None
        self._nominal_ranks = None
        if nominal.ranks_by_nominal(state):
            self._nominal_ranks = nominal.slot_ranks(state, self._new)
        self._state = self._share_state = state
        if is_new and state.queue.uses_shares():
            self._share_state = counting.of(state).assuming_request(state, queued)
        self._requesters: dict[int, drf.Requester] = {}
        self._first = self._second = queued
        self._turns: dict[tuple[int, bool], AgentTurn] = {}

    def compare(self, first: Queued, second: Queued) -> int:
        """Compare by every key but arrival. Return 0 for a tie."""
        first_class = _class_of(self._state, first)
        second_class = _class_of(self._state, second)
        if first_class != second_class or first_class == OVERDUE:
            return second_class - first_class
        self._first, self._second = first, second
        for key in KEYS:
            if difference := key(self):
                return difference
        return 0

    def precedes(self, first: Queued, second: Queued) -> bool:
        return self.compare(first, second) < 0

    def uses_priorities(self) -> bool:
        return self._state.queue.uses_priorities()

    def field(self, key: ByField) -> int:
        return key.read(self._first) - key.read(self._second)

    def nominal_ranks(self) -> int:
        ranks = self._nominal_ranks
        if ranks is None:
            return 0
        return int(ranks.item(self._slot(self._first)) - ranks.item(self._slot(self._second)))

    def share_ranks(self) -> int:
        state = self._share_state
        if not state.queue.uses_shares():
            return 0
        first, second = self._requester(self._first), self._requester(self._second)
        if first == second:
            return 0
        first_path, second_path = drf.share_levels(state, first), drf.share_levels(state, second)
        if order := compare_share_paths(first_path, second_path):
            return order
        first_turn, second_turn = (team_turns.turn_of(state, each) for each in (first, second))
        return (first_turn > second_turn) - (first_turn < second_turn)

    def turn_part(self, index: int) -> int:
        if not self._state.queue.turns.waiting:
            return 0
        return self._turn(self._first)[index] - self._turn(self._second)[index]

    def _requester(self, queued: Queued) -> drf.Requester:
        if queued.request_id not in self._requesters:
            self._requesters[queued.request_id] = ranking_key(self._state, queued, self._new)
        return self._requesters[queued.request_id]

    def _slot(self, queued: Queued) -> int:
        """Return a request's index in `nominal.slot_ranks`, where a new request is last."""
        pending = self._state.queue.requests.get(queued.request_id)
        return pending.slot if pending else -1

    def _turn(self, queued: Queued) -> AgentTurn:
        is_in_type = self._first.agent_type == self._second.agent_type
        key = queued.request_id, is_in_type
        if key not in self._turns:  # That of a new agent costs a search.
            self._turns[key] = agents.turn_of(self._state, queued, is_in_type=is_in_type)
        return self._turns[key]


def _class_of(state: State, queued: Queued) -> int:
    # Look up by ID, because `queued` may be just one alternative of the request.
    return priority_class(state, queued.priority, state.queue.requests.get(queued.request_id))
