"""What a member of the group stands on: the library's object, as `replica` has corrected it.

What goes on beside Raft, between members and with entries that nobody can apply. Bytes, without meaning here.

A state machine that neither gives nor takes snapshots: its group keeps the whole log. For tests of Raft alone.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.ports import Image
    from raftalloc.raft.membership import Seats


class RaftLog(Protocol):
    """What is beneath: the library's object, opened."""

    term: int
    commit_index: int
    applied_index: int
    role: str
    leader_id: str
    is_raft_leader: bool
    leads: bool
    has_more_to_do: bool
    due_in: float
    is_paused: bool
    is_alone: bool
    seats: Seats
    decided_seats: Seats
    has_seat: bool
    is_removed: bool
    strangers: set[str]
    first_index: int

    def tick(self) -> None:
        """Let it do what is due."""

    def forgive_silence(self) -> None:
        """Whatever was not heard lately: it was this process that did not listen."""

    def stand_now(self) -> None:
        """Do not wait for a leader."""

    def append(self, entry: bytes, callback: Callable[[object, Exception | None], None]) -> None:
        """Propose; call back with what `apply` answered, or why it did not."""

    def read(self, answer: Callable[[int, Exception | None], None]) -> None:
        """Call back with an index that is applied and behind no write acknowledged before, or why there is none."""

    skips: Mapping[int, str]

    def skip(self, index: int, at_ms: int, reason: str) -> bool:
        """Never give this entry to `apply`; whether that is still possible."""

    def gossip(self, data: bytes) -> None:
        """Say this to all other members; it may be lost."""

    def change(
        self, change: Callable[[Seats], Seats], callback: Callable[[object, Exception | None], None]
    ) -> int:
        """Append what `change` makes of the configuration; call back when it is committed. Raises Rejected."""

    def progress(self) -> dict[str, tuple[int, float]]:
        """Of each other member, the last index that it has confirmed, and seconds since it answered."""

    def ask_to_stand(self, to_replica_id: str) -> bool:
        """Whether a follower that has all of the log could be told to stand for election."""

    def compact(self, index: int) -> None:
        """Forget entries up to `index`, but for the tail that slow followers may need."""

    def tell(self, replica_id: str, message: dict[str, Any]) -> bool:
        """Send a message of the service; whether it may arrive."""

    def close(self) -> None:
        """Let go of journal and wire."""


@dataclass(frozen=True, slots=True)
class Beside:
    """Hooks of a member, called on its event loop.

    say: what to tell all other members now, asked every GOSSIP_SECONDS; an empty answer is not sent. listen: another
    member's id and word; must not raise. skip: called instead of `apply` for an entry that is to be skipped.
    may_apply: whether this index may be applied yet; asked again at the next tick.
    """

    say: Callable[[], bytes] = bytes
    listen: Callable[[str, bytes], None] = lambda _replica_id, _data: None
    skip: Callable[[int, bytes], object] = lambda _index, _entry: None
    may_apply: Callable[[int], bool] = lambda _index: True


class Amnesiac:
    """A `ports.Machine` without snapshots."""

    def installed(self) -> Image | None:
        """None ever is."""
        return None

    def begin(self, first_index: int) -> int:
        """Nothing is forgotten without a snapshot."""
        return first_index - 1

    async def image(self, at_least: int) -> Image | None:  # noqa: ARG002 - the port's signature
        """There is none."""
        return None

    def vouches(self, index: int) -> bool:  # noqa: ARG002 - the port's signature
        """There is nothing to be sent."""
        return True

    async def keep(self, image: Image) -> None:
        """Nobody sends one."""
        raise AssertionError(f"a snapshot at index {image.index} for a machine that takes none")

    def adopt(self, image: Image) -> None:
        """Nobody sends one."""
        raise AssertionError(f"a snapshot at index {image.index} for a machine that takes none")
