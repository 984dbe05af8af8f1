"""Records that keep a GPU from new work while the holder of a lost grant may still fill it.

A node's cards are *watched* while it reports how full they are. When a grant on a watched card is taken
away, the same event *withholds* its units. They return when a later reading shows that what appeared or
grew during the grant has gone, when an operator returns them, or when the reports stop.
"""

from dataclasses import dataclass
from typing import Final

PROCESSES_MAX: Final = 16
"""The most processes that a reading lists for one GPU."""
UNLISTED: Final = 0
"""The process ID of the memory that no listed process explains."""
WHOLE_CARD: Final = -1
"""The process ID of all memory in use, in a reading that lists nothing else."""
MEMORY_MIB_MAX: Final = 1 << 30
"""The largest size that a reading may give."""
JOB_HOLDER: Final = "(job)"
"""The holder for all jobs of `raftalloc run`. Each starts new processes, and releases after they have gone."""


@dataclass(frozen=True, slots=True)
class CardProcess:
    """A process on a GPU.

    Attributes:
        pid: The driver's ID for it, which is only compared between readings.
        units: Its thousandths of the memory, or 0 if the driver does not tell.
        only_draws: It has no compute context.
        name: The program's name. Stored readings omit it.
    """

    pid: int
    units: int = 0
    only_draws: bool = False
    name: str = ""

    def without_name(self) -> CardProcess:
        return CardProcess(self.pid, self.units, self.only_draws) if self.name else self


Processes = tuple[CardProcess, ...]


def describe_process(pid: int, name: str) -> str:
    return f"process {pid} ({name})" if name else f"process {pid}"


@dataclass(frozen=True, slots=True)
class CardFill:
    """A reading of one GPU.

    Attributes:
        device: Its number on the node.
        units: The thousandths of its memory that work fills, or 0 if it is free.
        process: The process that fills the most, if the driver names it.
        processes: All that uses its memory, including `UNLISTED`. From rules 14, this replaces the two
            fields above, unless the reporter is too old to send it.
        is_working: Whether one of its engines is busy.
    """

    device: int
    units: int = 0
    process: str = ""
    processes: Processes = ()
    is_working: bool = False


@dataclass(frozen=True, slots=True)
class ReportCards:
    """Report a node's GPUs as they were at `read_ms`. The report is valid for `valid_ms`."""

    node_id: str
    cards: tuple[CardFill, ...]
    read_ms: int
    valid_ms: int


@dataclass(frozen=True, slots=True)
class CardReading:
    """The latest logged reading of a GPU."""

    device: int
    read_ms: int
    processes: Processes


@dataclass(frozen=True, slots=True)
class CardUse:
    """A grant's use of one GPU. After a release, it is kept while the holder's memory stays on the card.

    Attributes:
        device: The GPU's number on the node.
        allocation_id: The grant.
        holder: Its agent ID, or `JOB_HOLDER`.
        started_ms: When it got the GPU.
        earlier: The processes at the last reading before that. Without a reading, it is empty.
        own: The processes that the holder's preceding grants left, which keep counting.
        counted: For a share, the processes that have appeared or grown.
        ended_ms: When it was released, or 0.
        is_closed: A reading since the release has fixed `own`.
    """

    device: int = 0
    allocation_id: int = 0
    holder: str = ""
    started_ms: int = 0
    earlier: Processes = ()
    own: tuple[int, ...] = ()
    counted: tuple[int, ...] = ()
    ended_ms: int = 0
    is_closed: bool = False


@dataclass(frozen=True, slots=True)
class LostGrant:
    """A grant that was taken away, with its fencing token and its thousandths of one GPU.

    Attributes:
        use: What was on the GPU before it.
        exits_due: For a share, how many counted processes must leave before its own can be among them.
        principal: Its holder's principal, which alone may have the units again.
    """

    allocation_id: int
    token: int
    units: int
    use: CardUse = CardUse()
    exits_due: int = 1
    principal: str = ""
    granted_ms: int = 0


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
        readings: The latest reading of each GPU, from rules 14.
        uses: The earlier readings of live and released grants. Those of lost grants are in `withheld`.
    """

    node_id: str
    devices: int = 0
    until_ms: int = 0
    withheld: tuple[WithheldCard, ...] = ()
    readings: tuple[CardReading, ...] = ()
    uses: tuple[CardUse, ...] = ()
