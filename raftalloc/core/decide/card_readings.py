"""Judge a withheld GPU by what appeared or grew on it during each lost grant.

Where the driver names no processes, the card's memory is compared with its lowest reading since just
before the grant. A lost share returns when the live shares explain the added processes, and the added
memory is at most 1.25 times their size.

A process that appeared, or grew by a tenth, during a released grant also counts against that agent's
next grants of the card. A card remembers this for eight grants, and never for jobs of `raftalloc run`.
"""

from dataclasses import replace
from itertools import chain
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.fleet import card_memory
from raftalloc.core.model.fleet.card_memory import added_work, total_units
from raftalloc.core.model.fleet.cards import (
    JOB_HOLDER,
    UNLISTED,
    WHOLE_CARD,
    CardFill,
    CardReading,
    CardsWatched,
    CardUse,
    LostGrant,
    Processes,
    ReportCards,
    WithheldCard,
    describe_process,
)
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.state.card_uses import add_uses, list_gpu_rows
from raftalloc.core.state.root import State

SHARE_PERCENT_MAX: Final = 125
"""How much of their size the live shares of a card are expected to fill at most."""
_CONTEXT_UNITS: Final = 10
"""Without process IDs, growth of this size may be a new process with little more than a context."""
_NAMED_MAX: Final = 3


def apply_fills(
    state: State, watch: CardsWatched, command: ReportCards, fills: dict[int, CardFill]
) -> CardsWatched:
    """Return the watch with these readings, and without the lost grants whose use they show has ended."""
    table = state.allocations
    rows = list_gpu_rows(state, command.node_id)
    shares: dict[int, dict[int, int]] = {}
    for row in rows:
        for device in table.devices(row):
            shares.setdefault(device, {})[table.get(row, "id")] = table.get(row, "device_amount")

    readings = {each.device: each for each in watch.readings}
    fresh = {
        device: CardReading(device, command.read_ms, _without_names(fill))
        for device, fill in work.counted(fills.items(), 50)
        # Two reporters can overtake each other.
        if device not in readings or readings[device].read_ms <= command.read_ms
    }
    uses = []
    for use in work.counted(add_uses(state, watch, rows), 50):
        units = shares.get(use.device, {}).get(use.allocation_id, 0)
        if updated := _update_use(state, use, fresh.get(use.device), units):
            uses.append(updated)

    withheld = []
    for card in watch.withheld:
        reading = fresh.get(card.device)
        lost = work.counted(card.lost, 50)
        kept: WithheldCard | None = (
            replace(card, lost=tuple(_update_lost(each, reading) for each in lost))
            if reading
            else card
        )
        # An earlier reading does not show what the holder did with the rest of its grant.
        if kept and reading and reading.read_ms >= card.since_ms:
            live = [use for use in uses if use.device == card.device and not use.ended_ms]
            neighbours = _Neighbours(list(shares.get(card.device, {}).values()), live)
            kept = _judge(replace(kept, seen_ms=state.now_ms), fills[card.device], neighbours)
        elif state.now_ms >= card.seen_ms + command.valid_ms:
            kept = None
        if kept:
            withheld.append(kept)
    readings |= fresh
    latest = tuple(readings[device] for device in sorted(readings))
    return replace(watch, withheld=tuple(withheld), readings=latest, uses=tuple(uses))


def _without_names(fill: CardFill) -> Processes:
    processes = card_memory.list_processes(fill)
    return tuple(each.without_name() for each in processes)


def _update_use(
    state: State, use: CardUse, reading: CardReading | None, units: int
) -> CardUse | None:
    """Apply a reading to a grant that now has `units` of the card. Return None once nothing is left of it."""
    if not (units or use.ended_ms):  # A resize has taken the card from it.
        use = replace(use, ended_ms=state.now_ms)
    if reading is None:
        return use
    use = _update_earlier(use, reading)
    if use.ended_ms:
        if reading.read_ms < use.ended_ms:
            return use
        # A process that appears after the first reading since the end is not the holder's.
        own = tuple(
            pid for pid in _left_behind(use, reading) if not use.is_closed or pid in use.own
        )
        return replace(use, own=own, is_closed=True) if own else None
    if units < DEVICE_UNITS:
        counted = _counted_ids(use.earlier, reading.processes)
        # One that has left is remembered, since a holder that dies loses its lease only later.
        if any(pid not in use.counted for pid in counted):
            return replace(use, counted=counted)
    return use


def _left_behind(use: CardUse, reading: CardReading) -> list[int]:
    """Return the processes that may keep a released grant's memory. A little growth is a resident's."""
    if use.holder == JOB_HOLDER:
        return []
    older = [UNLISTED, *(each.pid for each in use.earlier)]
    added = added_work(use.earlier, reading.processes)
    has_ids = any(each.pid not in (UNLISTED, WHOLE_CARD) for each in reading.processes)
    least = card_memory.IDLE_UNITS if has_ids else _CONTEXT_UNITS
    return [each.pid for each in added if each.pid not in older or each.units >= least]


def _update_earlier(use: CardUse, reading: CardReading) -> CardUse:
    if reading.read_ms < use.started_ms:  # It reached the log after the grant.
        earlier = card_memory.rebase(use.earlier, reading.processes, use.own)
    else:
        earlier = card_memory.follow(use.earlier, reading.processes)
    return use if earlier == use.earlier else replace(use, earlier=earlier)


def _update_lost(grant: LostGrant, reading: CardReading) -> LostGrant:
    use = _update_earlier(grant.use, reading)
    if grant.units == DEVICE_UNITS:
        return replace(grant, use=use)
    present = [each.pid for each in reading.processes]
    has_left = any(pid not in present for pid in use.counted)
    use = replace(use, counted=_counted_ids(use.earlier, reading.processes))
    return replace(grant, use=use, exits_due=max(grant.exits_due - has_left, 0))


def _counted_ids(earlier: Processes, now: Processes) -> tuple[int, ...]:
    return tuple(sorted(each.pid for each in added_work(earlier, now) if each.pid != UNLISTED))


class _Neighbours:
    """The live shares of a card, whose processes a reading does not tell from those of a lost share."""

    def __init__(self, units: list[int], uses: list[CardUse]) -> None:
        self.units, self._uses = units, uses

    def can_explain(self, grant: LostGrant, added: Processes, now: Processes) -> bool:
        """Return whether they alone can account for what was added during a lost grant."""
        if not self.units or 100 * total_units(added) > SHARE_PERCENT_MAX * sum(self.units):
            return False
        suspects = {each.pid: None for each in added if each.pid != UNLISTED}
        # A share whose process started before the lost grant does not explain another one.
        older = [
            [pid for pid in _counted_ids(use.earlier, now) if pid not in suspects]
            for use in self._uses
        ]
        distinct = dict.fromkeys(chain.from_iterable(older))
        explained = min(sum(map(bool, older)), len(distinct))
        return not grant.exits_due or len(suspects) <= len(self.units) - explained


def _judge(card: WithheldCard, fill: CardFill, neighbours: _Neighbours) -> WithheldCard | None:
    """Return the part of a card that stays withheld."""
    now = card_memory.list_processes(fill)
    unrecorded = LostGrant(0, 0, card.units - sum(each.units for each in card.lost))
    kept, process = [], ""
    for grant in (unrecorded, *card.lost) if unrecorded.units else card.lost:
        added = added_work(grant.use.earlier, now)
        is_large = total_units(added) >= card_memory.IDLE_UNITS
        is_used = is_large or (added and card_memory.is_working(fill))
        if is_used and not neighbours.can_explain(grant, added, now):
            kept.append(grant)
            # The largest process on the card is the holder's only if the card was empty before.
            largest = "" if fill.processes or total_units(grant.use.earlier) else fill.process
            process = process or _name(added, is_shared=bool(neighbours.units)) or largest
    if not kept:
        return None
    lost = tuple(each for each in kept if each is not unrecorded)
    return replace(card, units=sum(each.units for each in kept), process=process, lost=lost)


def _name(added: Processes, *, is_shared: bool) -> str:
    """Name the process that added the most. On a shared card, any of them may be a neighbour's."""
    listed = [each for each in added if each.pid != UNLISTED]
    if is_shared:
        named = sorted(listed, key=lambda each: each.pid) if len(listed) <= _NAMED_MAX else []
    else:
        named = sorted(listed, key=lambda each: (-each.units, each.pid))[:1]
    return " or ".join(describe_process(each.pid, each.name) for each in named)
