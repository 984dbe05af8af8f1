"""Apply entries to a replica that never stops, and to a twin that keeps restarting."""

from collections import Counter
from collections.abc import Sequence
from itertools import zip_longest

from raftalloc.core import invariants, machine
from raftalloc.core.codec.entries import decode_entry, decode_state, encode_entry, encode_state
from raftalloc.core.model.commands import Allocate, Entry
from raftalloc.core.model.events import (
    Event,
    Promised,
    ReservationMade,
    ReservationOpened,
    Unpromised,
)
from raftalloc.core.model.resources.card_identity import CardId, identify_cards
from raftalloc.core.model.rules import RULES_1, RULES_3
from raftalloc.core.scheduler.starting import REPLANS_MAX
from raftalloc.core.state.allocations.table import unpack_devices
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.server.convert import explain
from tools.simulation.rng import RandomSource
from tools.statemachine.allowed_models import check_allowed_models
from tools.statemachine.card_cordons import CardCordonCheck
from tools.statemachine.card_memory import CardMemoryCheck
from tools.statemachine.dormant_searches import check_dormant_searches
from tools.statemachine.idle_capacity import check_idle_capacity
from tools.statemachine.loops import LoopDetector
from tools.statemachine.model_limits import check_model_limits
from tools.statemachine.payers import check_payers
from tools.statemachine.round_trip import check_round_trip
from tools.statemachine.sum_limits import check_sum_limits, measure_sums
from tools.statemachine.workload import Workload

COMMANDS_PER_SEED = 500
BUSY_ENTRIES_MAX = 12
"""Consecutive entries at one instant that may leave work due at that instant."""
OLDER_RULES = range(1, RULES_VERSION)
VERSIONS = (
    *[(RULES_VERSION, RULES_VERSION)] * (3 * len(OLDER_RULES)),
    *((version, version) for version in OLDER_RULES),
    *((version, RULES_VERSION) for version in OLDER_RULES),
)
"""The first and the highest rules version. Consecutive seeds take these in turn."""
EXPLAINED_SHARE = 0.1
"""The share of entries before which requests are explained."""


class ReleasedDivergence(AssertionError):
    """A divergence that release 0.1.0 has too, and that rules 1 therefore keep.

    A reservation takes room on the node where a gang with topology rules would begin, so that the gang
    now fits in another domain. Only a restored replica tries it again. This ends a seed without failing it.
    """


class Replicas:
    """The two states. Every failed check raises AssertionError.

    `trace` receives each entry and its events before they are checked.
    """

    def __init__(self, trace: list[object] | None = None) -> None:
        self.trace = [] if trace is None else trace
        self.live, self.twin = State.genesis(), State.genesis()
        self._loops = LoopDetector()
        self._card_memory = CardMemoryCheck()
        self._card_cordons = CardCordonCheck()
        self._busy_entries = 0
        self._overlooks_gang = False

    def restore_twin(self) -> None:
        self.twin = decode_state(encode_state(self.live))

    def check_states(self) -> None:
        violations = invariants.check(self.live)
        assert not violations, f"invariants violated: {violations}"
        assert encode_state(self.twin) == encode_state(self.live), "the snapshots differ"

    def explain_requests(self, entry: Entry) -> None:
        """Explain the newest pending request and those of the next entry, on the live state only.

        If an explanation changes the state, the twin diverges.
        """
        live = self.live
        if live.queue.requests:
            explain.for_pending(live, max(live.queue.requests), live.index)
        for envelope in entry.envelopes:
            if isinstance(envelope.command, Allocate):
                explain.for_request(live, envelope.command, envelope.origin.principal, live.index)

    def apply(self, entry: Entry, *, replay: bool = False) -> list[Event]:
        """Apply an entry to both, and return its events. With `replay`, the twin folds them, as in recovery."""
        live, index = self.live, self.live.index + 1
        rules_version = live.rules_version
        is_same_time = entry.at_ms == live.now_ms
        self.trace.append(entry)
        sums = measure_sums(live)
        cards = _allocated_cards(live)
        result = machine.apply(live, entry, index)
        records = list(result.events)
        self.trace += [record.event for record in records]
        self._watch_gangs(rules_version, [record.event for record in records])
        self._card_memory.observe(entry, records)
        self._card_cordons.observe(records)
        if replay:
            machine.fold(self.twin, records, index=index, at_ms=entry.at_ms)
        else:
            # Only a decoded entry has the columns that the fast path needs.
            other = machine.apply(self.twin, decode_entry(encode_entry(entry)), index)
            for ours, theirs in zip_longest(
                [*records, *result.outcomes], [*other.events, *other.outcomes]
            ):
                if ours != theirs and self._overlooks_gang:
                    raise ReleasedDivergence
                assert ours == theirs, f"diverged:\n  live: {ours}\n  twin: {theirs}"
        # Older versions have known futile grants, which must stay as released.
        if rules_version == RULES_VERSION:
            self._loops.observe(entry, records, live.now_ms)
            events = [record.event for record in records]
            check_model_limits(live, events)
            check_allowed_models(live, events)
            check_payers(live, entry, result.outcomes, events)
            check_sum_limits(live, sums, entry, events)
            _check_plans_converge(events)
            check_dormant_searches(live)
            check_idle_capacity(live, events)
            for key, card in _allocated_cards(live).items():
                assert cards.get(key, card) == card, f"the card of {key} changed"
        if rules_version >= RULES_3:
            is_busy = is_same_time and 0 < machine.next_due_ms(live) <= live.now_ms
            self._busy_entries = self._busy_entries + 1 if is_busy else 0
            assert self._busy_entries <= BUSY_ENTRIES_MAX, "settle reaches no fixed point"
        return [record.event for record in records]

    def _watch_gangs(self, rules_version: int, events: Sequence[Event]) -> None:
        """Note whether a reservation has taken room since the gangs now pending were queued."""
        pending = (each.queued for each in self.live.queue.requests.values())
        has_gang = any(each.gang and each.terms.has_topology_rules for each in pending)
        takes_room = any(isinstance(each, ReservationMade | ReservationOpened) for each in events)
        may_overlook = has_gang and rules_version == RULES_1
        self._overlooks_gang = may_overlook and (self._overlooks_gang or takes_room)


def _allocated_cards(state: State) -> dict[tuple[int, str, int], CardId]:
    """Return the cards in use, by allocation ID, node and device."""
    cards = {}
    allocations = state.allocations
    for node in filter(None, state.fleet.registered):
        if not state.fleet.allocated_devices(node.node_id):
            continue
        for number in allocations.ids_on_supplier(state.fleet.row(node.node_id)):
            devices = unpack_devices(allocations.get(allocations.row(number), "devices"))
            for device, card in zip(devices, identify_cards(node, devices), strict=True):
                cards[number, node.node_id, device] = card
    return cards


def _check_plans_converge(events: Sequence[Event]) -> None:
    searches = Counter(
        each.request_id for each in events if isinstance(each, Promised | Unpromised)
    )
    for request_id, count in searches.items():
        assert count < REPLANS_MAX, f"request {request_id} was planned {count} times in one entry"


def run_seed(seed: int, trace: list[object] | None = None) -> int:
    """Run one seed and return its number of commands. `trace` receives the entries and events."""
    replicas, rng = Replicas(trace), RandomSource(seed, "restarts")
    entries = Workload(seed, replicas.live, *VERSIONS[seed % len(VERSIONS)]).entries()
    count = 0
    while count < COMMANDS_PER_SEED:
        replicas.restore_twin()
        replayed = rng.choice((0, 0, 1, 4))
        for number in range(replayed + rng.choice((1, 1, 2, 8))):
            entry = next(entries)
            if rng.happens(EXPLAINED_SHARE):
                replicas.explain_requests(entry)
            try:
                replicas.apply(entry, replay=number < replayed)
            except ReleasedDivergence:
                return count
            count += len(entry.envelopes)
        if count >= COMMANDS_PER_SEED or rng.random() < 0.2:
            replicas.check_states()
    if replicas.live.rules_version == RULES_VERSION:
        check_round_trip(replicas.live)
    return count
