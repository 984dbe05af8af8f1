"""Write the log entry of a restore, and find the indexes that it skipped.

See `core.model.cluster.restores` for the size of the jump.

The entry comes from the proposer `system:restore`, and continues the hash chain. The Raft term
jumps to the same number. The transport refuses a peer whose term is far from its own, unless one of
them is empty.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.audit.losses import Loss, find_loss
from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.model.cluster.audit import CLUSTER, OK, RecordCall
from raftalloc.core.model.cluster.recovery import PauseScheduling
from raftalloc.core.model.cluster.restores import (
    JUMP_MIN,
    LEASE_GRACE_MS,
    RESTORE_PRINCIPAL,
    restore_index,
)
from raftalloc.core.model.commands import Command, CommandEnvelope, Entry, Origin, TakeLead
from raftalloc.core.model.rules import RULES_2
from raftalloc.service.fsm.failures import EntryFailed

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock, EventReader

_PROBE_STEP: Final = JUMP_MIN // 4


def highest_number(state: State) -> int:
    """Return the highest log index, ID or fencing token that a state has used."""
    return max(state.index, state.next_id - 1, state.token)


def apply_restore(
    state: State,
    chain: bytes,
    clock: Clock,
    source: str,
    *,
    pause: bool = False,
    revocations: Sequence[Command] = (),
) -> entries.Block:
    """Apply the entry that begins a restored cluster, and return its block.

    Like a new leader, it extends the leases by the time since the last entry. `source` describes
    the data for the audit trail. With `pause`, the cluster begins in recovery mode. Raises `EntryFailed`.
    """
    index = restore_index(highest_number(state), clock.wall_ms())
    at_ms = max(state.now_ms, clock.wall_ms())
    commands: list[Command] = [TakeLead(RESTORE_PRINCIPAL, at_ms - state.now_ms + LEASE_GRACE_MS)]
    if pause:
        commands.insert(0, PauseScheduling())
    if state.rules_version >= RULES_2:
        commands.append(RecordCall(CLUSTER, "Restore", OK, "", clock.wall_ms(), source))
        commands += revocations
    envelopes = tuple(CommandEnvelope(each, Origin(RESTORE_PRINCIPAL)) for each in commands)
    entry = entries.encode_entry(Entry(at_ms, RESTORE_PRINCIPAL, envelopes))
    try:
        applied = machine.apply(state, entries.decode_entry(entry), index)
    except Exception as error:
        raise EntryFailed(index, error) from error
    events = entries.encode_events(applied.events)
    return entries.Block(
        index, at_ms, entry, events, entries.next_chain(chain, index, entry, events)
    )


async def find_restore_over(store: EventReader, index: int) -> int:
    """Return the index of the restore that skipped `index`, or 0. `index` must not be pruned."""
    for found, data in await store.read(index, 1):
        if found > index and find_loss(entries.decode_block(data)):
            return found
    return 0


async def last_index_before(store: EventReader, index: int) -> int:
    """Return the highest stored index below `index`, or 0, however far below it is."""
    last = 0
    high = index - 1
    while last < high:
        middle = (last + high + 1) // 2
        blocks = await store.read(middle, 1)
        if blocks and blocks[0][0] < index:
            last = blocks[0][0]
        else:
            high = middle - 1
    return last


async def stored_ranges(store: EventReader) -> list[range]:
    """Return the stored indexes in order, split at each jump."""
    start, highest = await store.bounds()
    ranges = []
    probe = start + _PROBE_STEP
    while probe < highest:
        ((found, _),) = await store.read(probe, 1)
        if found - probe >= _PROBE_STEP:
            ranges.append(range(start, await last_index_before(store, found) + 1))
            start = found
        probe = (found if start == found else probe) + _PROBE_STEP
    return [*ranges, range(start, highest + 1)]


async def stored_losses(store: EventReader) -> list[Loss]:
    """Return the periods that the restores in a store lost, oldest first."""
    firsts = [await store.read(indexes.start, 1) for indexes in await stored_ranges(store)]
    losses = (find_loss(entries.decode_block(data)) for page in firsts for _, data in page)
    return list(filter(None, losses))
