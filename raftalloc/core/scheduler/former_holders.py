"""Let the process that lost a grant have its withheld GPUs again: the rule `former_holders`.

1. A request names the grants that its process has lost. Those that check out become its `former_grants`.
2. Their withheld units are free for that request alone (`placement.own_cards`).
3. The grant records what it has `regained`, which ends the withholding (`evolve.former_holders`).

A process that frees its memory and asks again at once must not pass the queue, or undo its preemption. So
if a request ahead could use the card, the former holder first waits long enough to free it and be reported.
Only a card that is still withheld after such a wait counts as kept. See `preemption.kept_cards`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.model.fleet.cards import LostGrant, WithheldCard
from raftalloc.core.model.quantities import FORMER_GRANTS_MAX
from raftalloc.core.model.scheduling.former_grants import FormerGrant, NamedGrant
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.scheduling.saved_request import SavedRequest, decode_saved_request
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.placement.own_cards import own_parts
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.scheduler.backfill.withheld_cards import REPORT_WAIT_MS
from raftalloc.core.scheduler.feasibility import known_parts
from raftalloc.core.scheduler.order.pairs import QueueRank
from raftalloc.core.state.allocations.table import unpack_devices
from raftalloc.core.state.root import State

CLEANUP_WAIT_MS: Final = 300_000
"""The time that a process has to end its step and free its memory, if nothing shows when it has done so."""


def with_former_grants(state: State, queued: Queued, named: Sequence[NamedGrant]) -> Queued:
    """Give a new request those of the named grants that its principal held, and that still matter."""
    found: dict[int, FormerGrant] = {}
    # A holder that was cut off gives up a grant before the cluster ends it.
    for each in work.counted(named, 3):
        row = state.allocations.row(each.allocation_id)
        if row >= 0 and _is_held_by(state, row, each, queued.principal):
            for allocation_id, node_id, _ in _watched_cards(state, row):
                found[allocation_id] = FormerGrant(allocation_id, node_id)
    wanted = dict.fromkeys(named)
    for node_id, card, lost in _withheld_grants(state):
        name = NamedGrant(lost.allocation_id, lost.token, lost.granted_ms)
        if name in wanted and lost.principal == queued.principal:
            # A process asks again after its cleanup, so the next report tells.
            from_ms = state.now_ms + REPORT_WAIT_MS
            if queued.deadline_ms <= from_ms:  # Each retry would start that wait anew.
                from_ms = card.since_ms + CLEANUP_WAIT_MS
            former = FormerGrant(lost.allocation_id, node_id)
            if _has_rival(state, queued, node_id, card.device):
                found[lost.allocation_id] = replace(former, from_ms=from_ms, has_rival=True)
            found.setdefault(lost.allocation_id, former)
    return _with_grants(queued, found)


def with_ending_grants(state: State, queued: Queued, row: int) -> Queued:
    """Give a requeued request the grants of its victim, which is about to end, and of its gang."""
    cards = _watched_cards(state, row)
    if queued.count > 1:
        first_id = decode_saved_request(
            state.strings.text(state.allocations.get(row, "wish"))
        ).gang_id
        cards += (
            (lost.allocation_id, node_id, card.device)
            for node_id, card, lost in _withheld_grants(state)
            if first_id <= lost.allocation_id < first_id + queued.count
        )
    found: dict[int, FormerGrant] = {}
    for allocation_id, node_id, device in cards:
        former = FormerGrant(allocation_id, node_id, state.now_ms + REPORT_WAIT_MS)
        if _has_rival(state, queued, node_id, device):
            # The process did not make this request, and may be in the middle of a step.
            half_wait_ms = (queued.deadline_ms - state.now_ms) // 2
            from_ms = max(former.from_ms, state.now_ms + min(CLEANUP_WAIT_MS, half_wait_ms))
            found[allocation_id] = replace(former, from_ms=from_ms, has_rival=True)
        found.setdefault(allocation_id, former)
    return _with_grants(queued, found)


def with_regained(
    state: State, saved: SavedRequest, terms: PlacementSpec, placement: Placement
) -> SavedRequest:
    """Record the withheld units that a member takes."""
    devices = dict(placement.devices)
    regained: dict[int, None] = {}
    keeps_cards, process = False, ""
    for former, card, lost in own_parts(state, terms):
        if state.fleet.row(former.node_id) == placement.node and card.device in devices:
            regained[lost.allocation_id] = None
            if former.has_rival:
                keeps_cards, process = True, process or card.process
    return replace(saved, regained=tuple(regained), keeps_cards=keeps_cards, process=process)


def _with_grants(queued: Queued, found: dict[int, FormerGrant]) -> Queued:
    if not found:
        return queued
    # Sort, because the order of the watches differs between replicas.
    grants = tuple(islice((found[each] for each in sorted(found)), FORMER_GRANTS_MAX))
    return replace(queued, terms=replace(queued.terms, former_grants=grants))


def _withheld_grants(state: State) -> Iterator[tuple[str, WithheldCard, LostGrant]]:
    for watch in work.counted(state.fleet.card_watches.values(), 1):
        for card in watch.withheld:
            for lost in work.counted(card.lost, 2):
                yield watch.node_id, card, lost


def _is_held_by(state: State, row: int, named: NamedGrant, principal: str) -> bool:
    get = state.allocations.get
    is_same = (get(row, "token"), get(row, "granted_ms")) == (named.token, named.granted_ms)
    return is_same and state.strings.text(get(row, "principal")) == principal


def _watched_cards(state: State, row: int) -> list[tuple[int, str, int]]:
    """Return a live allocation's ID, node and device, for each card that its end would withhold."""
    get = state.allocations.get
    watch = state.fleet.card_watches.get(get(row, "node"))
    if watch is None:
        return []
    devices = unpack_devices(watch.devices & get(row, "devices"))
    return [(get(row, "id"), watch.node_id, device) for device in devices]


def _has_rival(state: State, queued: Queued, node_id: str, device: int) -> bool:
    """Return whether a pending request ahead of a new one could use a card."""
    if not state.queue.requests:
        return False
    fleet = state.fleet
    row = fleet.row(node_id)
    rank = QueueRank(state, queued)
    for bucket in work.counted(state.queue.buckets.by_key.values(), 30):
        head = state.queue.requests[bucket.head]
        could_use = any(
            demand.gpu
            and fleet.model_mask(*demand.cards)[row, device]
            and eligible_nodes(state, demand)[row]
            for _, demand in known_parts(state, head.queued)
        )
        if could_use and (
            head.queued.request_id in state.planned_starts.claims or rank.is_behind(head)
        ):
            return True
    return False
