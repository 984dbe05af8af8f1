"""Tell a caller's own retry from another caller's request with the same idempotency key.

The stored outcome does not name its caller, but the log entry of the first attempt does. The ID travels in
`Origin.sequence`, which no decision reads for a command with a key.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.core import work
from raftalloc.core.codec import entries
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Origin
    from raftalloc.service.reads.history import HistoryQueries


def with_caller_id(origin: Origin, caller_id: int) -> Origin:
    """Add `Idempotency.caller_id` to an origin. Raises InvalidRequest."""
    field = "idempotency.caller_id"
    if not origin.key:
        raise InvalidRequest(field, "is set without a key", "set idempotency.key, or omit it")
    return replace(origin, sequence=validation.required_id(field, caller_id))


async def made_first_attempt(queries: HistoryQueries, origin: Origin, index: int) -> bool:
    """Return whether the caller's command was the first with its key in the entry at `index`."""
    block = await queries.block_at(index)
    if block is None:
        return False
    envelopes = entries.decode_entry(entries.decode_block(block).entry).envelopes
    origins = (each.origin for each in work.counted(envelopes, 5))
    return next((each for each in origins if each.key == origin.key), None) == origin
