"""Find the reading that came before each grant of a watched GPU.

Granting records nothing. A grant gets its `CardUse` at its node's next report, or when it ends or is
resized, and the stored reading is then still the last one that was logged before it.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.default_agents import PROGRAM_LABEL
from raftalloc.core.model.events import Granted
from raftalloc.core.model.fleet.card_memory import rebase
from raftalloc.core.model.fleet.cards import (
    JOB_HOLDER,
    UNLISTED,
    CardsWatched,
    CardUse,
    WithheldCard,
)
from raftalloc.core.state.allocations.indexes import decode_labels
from raftalloc.core.state.root import State

LIVE_USES_MAX: Final = 16
"""For any further share of one card, the card counts as having been empty."""
ENDED_USES_MAX: Final = 8
"""The released grants kept for one card: this many that left memory, and as many that await a reading."""


def list_gpu_rows(state: State, node_id: str) -> list[int]:
    """Return the table rows of a node's allocations that have GPUs, oldest first."""
    table = state.allocations
    rows = work.counted(table.supplier_index.rows(state.fleet.row(node_id)), 1)
    return sorted(
        (row for row in rows if table.get(row, "devices")), key=lambda row: table.get(row, "token")
    )


def add_uses(state: State, watch: CardsWatched, rows: Iterable[int]) -> list[CardUse]:
    """Return the watch's uses, with one for each watched GPU of these allocations."""
    table = state.allocations
    uses = list(watch.uses)
    known = {(use.allocation_id, use.device): None for use in uses if not use.ended_ms}
    live_counts = Counter(device for _, device in known)
    for row in work.counted(rows, 5):
        allocation_id = table.get(row, "id")
        for device in table.devices(row):
            is_new = watch.devices >> device & 1 and (allocation_id, device) not in known
            if is_new and live_counts[device] < LIVE_USES_MAX:
                live_counts[device] += 1
                started_ms = max(table.get(row, "granted_ms"), table.get(row, "devices_changed_ms"))
                _begin(watch, uses, CardUse(device, allocation_id, _holder(state, row), started_ms))
    return uses


def end_uses(
    state: State, watch: CardsWatched, row: int, *, is_released: bool
) -> tuple[CardsWatched, list[CardUse]]:
    """Return the watch after an allocation's end, and the allocation's uses if it was taken away."""
    allocation_id = state.allocations.get(row, "id")
    devices = [device for device in state.allocations.devices(row) if watch.devices >> device & 1]
    own = {device: CardUse(device, allocation_id) for device in devices}
    uses = []
    for use in work.counted(add_uses(state, watch, (row,)), 2):
        if use.device not in own or use.ended_ms:
            uses.append(use)
        elif use.allocation_id == allocation_id:
            own[use.device] = use
        else:  # The next process to leave is probably not this neighbour's.
            uses.append(replace(use, counted=()))
    withheld = tuple(_await_exit(card) if card.device in own else card for card in watch.withheld)
    if is_released:
        released = (use for use in own.values() if use.holder)
        uses += [replace(use, counted=(), ended_ms=state.now_ms) for use in released]
    watch = replace(watch, withheld=withheld, uses=_limit_ended(uses))
    return watch, [] if is_released else list(own.values())


def resume_uses(watch: CardsWatched, grant: Granted, lost_ids: Collection[int]) -> CardsWatched:
    """Let a grant keep the earlier readings of the lost grants whose GPUs it regains.

    Call this before they are removed from `watch.withheld`.
    """
    devices = [int(device) for device, _ in grant.devices]
    uses = list(watch.uses)
    for card in watch.withheld:
        lost = next((each for each in card.lost if each.allocation_id in lost_ids), None)
        if lost and card.device in devices:
            uses.append(replace(lost.use, allocation_id=grant.allocation_id, holder=grant.agent_id))
    return replace(watch, uses=tuple(uses))


def _await_exit(card: WithheldCard) -> WithheldCard:
    """Expect one more process to leave, because another grant on the card has ended."""
    lost = (
        replace(each, exits_due=each.exits_due + 1) if each.exits_due else each
        for each in work.counted(card.lost, 2)
    )
    return replace(card, lost=tuple(lost))


def _limit_ended(uses: list[CardUse]) -> tuple[CardUse, ...]:
    counts = Counter[tuple[int, bool]]()
    kept = []
    for use in reversed(uses):
        counts[use.device, use.is_closed] += bool(use.ended_ms)
        if not use.ended_ms or counts[use.device, use.is_closed] <= ENDED_USES_MAX:
            kept.append(use)
    return tuple(reversed(kept))


def _holder(state: State, row: int) -> str:
    labels = state.allocations.get(row, "labels")
    if labels and PROGRAM_LABEL in dict(decode_labels(state.strings.text(labels))):
        return JOB_HOLDER
    return state.strings.text(state.allocations.get(row, "agent"))


def _begin(watch: CardsWatched, uses: list[CardUse], new: CardUse) -> None:
    """Append a use, which takes over what its holder has left on the card."""
    held = [use for use in uses if use.device == new.device and use.holder == new.holder]
    unread = next((use for use in reversed(held) if use.ended_ms and not use.is_closed), None)
    reading = next((each for each in watch.readings if each.device == new.device), None)
    if reading and reading.read_ms <= new.started_ms:
        new = replace(new, earlier=reading.processes)
    if new.holder == JOB_HOLDER:
        # The reading may still show the last job, whose unlisted memory would hide this one's.
        sources = [replace(unread, own=(UNLISTED,))] if unread else []
    else:
        if unread:  # Without a reading between the two grants, they count as one.
            new = replace(unread, allocation_id=new.allocation_id, ended_ms=0)
        # Several processes can share an agent ID, and any of them may have asked.
        sources = [use for use in held if use.own and use is not unread]
    present = [UNLISTED, *(each.pid for each in (reading.processes if reading else ()))]
    for use in work.counted(sources[::-1], 10):
        own = tuple(pid for pid in dict.fromkeys((*new.own, *use.own)) if pid in present)
        new = replace(new, earlier=rebase(use.earlier, new.earlier, use.own), own=own)
    replaced = [use for use in held if use is unread or use.is_closed]
    uses[:] = [*(use for use in uses if use not in replaced), new]
