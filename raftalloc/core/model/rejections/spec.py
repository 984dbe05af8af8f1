"""The definition of a rejection code: its gRPC status and wording."""

from dataclasses import dataclass
from typing import Final, Literal

# Variant keys for cases that the stored field alone does not distinguish.
RESIZE: Final = "(resize)"
RESIZE_GPU: Final = "(resize GPU)"
NO_MATCH: Final = " (no match)"
SHARED: Final = " (shared)"
SPENT: Final = " (spent)"
NO_NODE: Final = "(no node)"
NO_GPU: Final = "(no GPU)"
GPU_MEMORY: Final = "(GPU memory)"
PLANNED: Final = "(planned)"
CUSTOM_KIND: Final = "custom kind"
NO_PROVIDER: Final = "(no provider)"
COMPACTED: Final = "(compacted)"
COMPACTED_LIVE: Final = "(compacted, live)"

Category = Literal[
    "ABORTED",
    "ALREADY_EXISTS",
    "FAILED_PRECONDITION",
    "INVALID_ARGUMENT",
    "NOT_FOUND",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
]
"""The name of a gRPC status code. The core does not import gRPC."""


@dataclass(frozen=True, slots=True)
class Variant:
    """Wording for one case of a code. `key` is usually the rejection's field; an empty `remedy` keeps the default."""

    key: str
    message: str
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class RejectionSpec:
    """The definition of a rejection code.

    Attributes:
        code: The stored, public identifier.
        category: The gRPC status returned to the caller.
        meaning: One line for the error reference.
        message: A template over the rejection's numbers, `subject`, `kind` and `supplier` ("node" or "provider").
        remedy: The suggested fix.
        waiting_helps: Whether the request might be granted if it were queued.
        variants: More specific wording for particular cases.
    """

    code: str
    category: Category
    meaning: str
    message: str
    remedy: str
    waiting_helps: bool = False
    variants: tuple[Variant, ...] = ()
