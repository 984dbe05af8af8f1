"""Order a batch for first-fit-decreasing packing, before it is written to the log."""

from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.core import work
from raftalloc.core.model.commands import Allocate
from raftalloc.core.state.sessions import SEQUENCE_WINDOW
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import Command, CommandEnvelope
    from raftalloc.core.state.root import State
    from raftalloc.server.convert.batch_request import ParsedBatch


def sort_largest_first(state: State, rows: ParsedBatch) -> ParsedBatch:
    """Sort requests by descending priority, then size. Ties keep their order."""
    envelopes = list(rows.envelopes)
    _check_sequences(envelopes)
    ranks = [_rank(state, envelope.command) for envelope in work.counted(envelopes, 5)]
    order = sorted(range(len(ranks)), key=ranks.__getitem__, reverse=True)
    return replace(
        rows,
        envelopes=[envelopes[row] for row in order],
        row_numbers=[rows.row_numbers[row] for row in order],
    )


def _rank(state: State, command: Command) -> tuple[int, list[float]]:
    """Return the priority and the shares of fleet capacity, dominant resource first."""
    assert isinstance(command, Allocate), "only allocation requests have a size"
    members = command.count if command.gang else 1
    # Floats cannot make replicas diverge here, because only the resulting order is logged.
    shares = [
        members * amount / max(1, state.fleet.totals[column])
        for kind, amount in command.demand
        if (column := state.kinds.column(kind)) >= 0  # Skip kinds that the cluster lacks.
    ]
    return command.priority, sorted(shares, reverse=True)


def _check_sequences(envelopes: Sequence[CommandEnvelope]) -> None:
    """Reject a session whose sequence numbers are too far apart to be reordered.

    A session remembers only its latest `SEQUENCE_WINDOW` numbers. If sorting put a much higher one
    first, a lower one would be too old by the time it is decided.
    """
    by_session: dict[int, list[int]] = {}
    for envelope in envelopes:
        by_session.setdefault(envelope.origin.session, []).append(envelope.origin.sequence)
    for session, sequences in by_session.items():
        if max(sequences) - min(sequences) >= SEQUENCE_WINDOW:
            raise InvalidRequest(
                "largest_first",
                f"the requests of session {session} span more than {SEQUENCE_WINDOW} sequence numbers",
                "spread them over several sessions",
            )
