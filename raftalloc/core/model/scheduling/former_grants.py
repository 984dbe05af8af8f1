"""Records that let the process which lost a grant have its withheld GPUs again.

Storage format, nested in `Allocate` and `Queued`: append fields with defaults; never rename or reorder them.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class NamedGrant:
    """A grant that a caller says its process has lost. The time tells clusters apart."""

    allocation_id: int
    token: int
    granted_ms: int


@dataclass(frozen=True, slots=True)
class FormerGrant:
    """A grant of the requesting process, whose withheld units are free for that request from `from_ms`.

    With `has_rival`, the process has until then to leave them to a request ahead.
    """

    allocation_id: int
    node_id: str
    from_ms: int = 0
    has_rival: bool = False
