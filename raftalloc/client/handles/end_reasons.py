"""Tell a holder why its allocation or request ended."""

from typing import TYPE_CHECKING, Final

from raftalloc.values.text import escape_invisible

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2

_IDLE_REASON: Final = "its GPUs were idle"
"""The start of the reason that the leader stores for an idle timeout, which names no operator."""


def is_terminated(allocation: types_pb2.Allocation) -> bool:
    """Return whether an operator or an idle timeout has ended an allocation, or given it notice.

    A reason alone does not tell, because the notice of a budget has one too.
    """
    return bool(
        allocation.end_reason == "TERMINATED"
        or allocation.terminated_by
        or allocation.termination_reason.startswith(_IDLE_REASON)
    )


def describe_end(ended: types_pb2.Allocation) -> str:
    """Return the end reason, with the operator and explanation of a termination."""
    return ended.end_reason + describe_termination(ended)


def describe_termination(ended: types_pb2.Allocation) -> str:
    """Return a suffix such as ` by alice (disk swap)`, or "" unless an operator, idleness or a budget ends it."""
    by = f" by {ended.terminated_by}" if ended.terminated_by else ""
    reason = f" ({ended.termination_reason})" if ended.termination_reason else ""
    return escape_invisible(by + reason)
