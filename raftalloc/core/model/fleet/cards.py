"""Records that keep a GPU from new work while the holder of a lost grant may still fill it.

A node's cards are *watched* while it reports how full they are. When a grant on a watched card is taken
away, the same event *withholds* its units. They return when a later reading shows them free, when an
operator returns them, or when the reports stop.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CardFill:
    """A reading of one GPU.

    Attributes:
        device: Its number on the node.
        units: The thousandths of its memory that work fills, or 0 if it is free.
        process: The process that fills the most, if the driver names it.
    """

    device: int
    units: int = 0
    process: str = ""


@dataclass(frozen=True, slots=True)
class ReportCards:
    """Report a node's GPUs as they were at `read_ms`. The report is valid for `valid_ms`."""

    node_id: str
    cards: tuple[CardFill, ...]
    read_ms: int
    valid_ms: int


@dataclass(frozen=True, slots=True)
class LostGrant:
    """A grant that was taken away, with its fencing token and its thousandths of one GPU."""

    allocation_id: int
    token: int
    units: int


@dataclass(frozen=True, slots=True)
class WithheldCard:
    """The part of a GPU that is kept from new work.

    Attributes:
        device: Its number on the node.
        units: The thousandths that were taken away.
        since_ms: When they were last taken away.
        seen_ms: When a report last had a reading of it, or else `since_ms`.
        process: The process that fills it, if a report has named one.
        lost: The grants that it is withheld for, oldest first. Those lost before rules 14 are missing.
    """

    device: int
    units: int
    since_ms: int
    seen_ms: int
    process: str = ""
    lost: tuple[LostGrant, ...] = ()


@dataclass(frozen=True, slots=True)
class CardsWatched:
    """A node's report of its GPUs was recorded or expired, or an operator returned them to service.

    Attributes:
        node_id: The node.
        devices: A 64-bit mask of the GPUs that are withheld if their grant is taken away; 0 clears the report.
        until_ms: Time when the report expires.
        withheld: The GPUs that stay withheld, with the processes that fill them.
    """

    node_id: str
    devices: int = 0
    until_ms: int = 0
    withheld: tuple[WithheldCard, ...] = ()
