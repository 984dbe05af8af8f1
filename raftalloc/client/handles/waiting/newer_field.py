"""Remember that the server is too old for a request field."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.retry import loop_time

if TYPE_CHECKING:
    from raftalloc.errors import InvalidRequest

RECHECK_S: Final = 60.0
"""How long a rejected field is left out. The server may be upgraded meanwhile."""


class NewerField:
    """A field that an older server rejects by its number."""

    def __init__(self, number: int) -> None:
        self._name = f"field {number}"
        self._unsupported_until = 0.0

    @property
    def is_supported(self) -> bool:
        return loop_time() >= self._unsupported_until

    def record_rejection(self, error: InvalidRequest) -> bool:
        """Return whether an error rejects this field, and if so, stop using it for a while."""
        is_unknown = error.field.endswith(self._name)
        if is_unknown:
            self._unsupported_until = loop_time() + RECHECK_S
        return is_unknown
