"""Answer the retry of a local request whose node was registered or removed after its first attempt.

The retry is then placed differently, so the state machine takes it for another command, and rejects
it with KEY_REUSED, which changes nothing. By then the first attempt has been applied, even if it was
still in flight when the retry arrived. Its outcome replaces the rejection, and other calls pay nothing.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.api import unparsed
from raftalloc.api.v1.allocator_pb2 import AllocateBatchRequest, ApplyRequest
from raftalloc.core import work
from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.rejections import KEY_REUSED
from raftalloc.server.convert import local_requests
from raftalloc.server.convert.responses import allocate_response

if TYPE_CHECKING:
    from collections.abc import Callable

    from google.protobuf.message import Message

    from raftalloc.api.v1.allocator_pb2 import AllocateRequest, ApplyResponse
    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.model.records import Outcome
    from raftalloc.server.convert.batch_request import ParsedBatch
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.holders import HolderFinder
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.proposer import ProposalResult


class FirstAttempt(NamedTuple):
    """A request as it was first placed, and its stored outcome."""

    command: Allocate
    result: ProposalResult


class LocalReplies:
    """Completes the replies to local requests."""

    def __init__(self, engine: Engine, writer: Writer, holders: HolderFinder) -> None:
        self._engine = engine
        self._writer = writer
        self._holders = holders

    def find_first_attempt(
        self, request: AllocateRequest, envelope: CommandEnvelope, outcome: Outcome, call: Call
    ) -> FirstAttempt | None:
        """Return the first attempt if `outcome` rejects a retry only for its other placement."""
        if outcome.rejection is None or outcome.rejection.code != KEY_REUSED:
            return None
        assert isinstance(envelope.command, Allocate)
        command = local_requests.other_placement(request, envelope.command)
        if command is None:
            return None
        result = self._writer.find_first_result(replace(envelope, command=command), call)
        return None if result is None else FirstAttempt(command, result)

    def complete_batch(
        self,
        batch: Message,
        reply: ApplyResponse,
        rows: ParsedBatch,
        result: ProposalResult,
        call: Call,
    ) -> None:
        """Give each local row of an Apply or AllocateBatch call the reply of a single call."""
        others = work.counted(reply.others, 2)
        blocked = [each for each in others if local_requests.is_blocked(each.allocate)]
        if not blocked:
            return
        state = self._engine.state
        get_request = _index_requests(batch)
        offsets = {row: offset for offset, row in enumerate(rows.row_numbers)}
        for other in work.counted(blocked, 2):
            request = get_request(other.row)
            if not request.HasField("local"):
                continue
            work.spend(20)
            offset = offsets[other.row]
            envelope = rows.envelopes[offset]
            if first := self.find_first_attempt(request, envelope, result.outcomes[offset], call):
                envelope = replace(envelope, command=first.command)
                other.allocate.CopyFrom(allocate_response(state, envelope, first.result, 0))
                outcome = first.result.outcomes[0]
                self._holders.add_to_reply(state, other.allocate, envelope, outcome, call)
            assert isinstance(envelope.command, Allocate)
            local_requests.describe(state, request, envelope.command, other.allocate)


def _index_requests(batch: Message) -> Callable[[int], AllocateRequest]:
    """Return a function from a row that allocates to its request. `batch` may be `unparsed`."""
    if batch.DESCRIPTOR.name == AllocateBatchRequest.DESCRIPTOR.name:
        requests = unparsed.as_type(AllocateBatchRequest, batch).requests
        return lambda row: requests[row]
    columns = unparsed.as_type(ApplyRequest, batch)
    return lambda row: columns.forms[columns.form[row] - 1]
