"""The states of one member of a handle, and their transitions. Nothing here does I/O or reads a clock.

| State | Event | Next state | Actions |
|---|---|---|---|
| Held, Moving | `Replaced` | Moving, or Held if the original has ended | Follow, renew, report the move |
| Moving | `Reverted` | Held | Follow, stop the renewal, report the move |
| Moving | `Described`, of an original without a replacement | As for `Reverted` | As for `Reverted` |
| Moving | `OriginalEnded` | Held | |
| Held, Moving, Lost | `Ended` | Lost | Stop the renewal, follow, report the loss |
| Held, Moving, Lost, Releasing | `ReleaseBegan` | Releasing | Follow, stop all |
| Held, Moving, Lost | `Dropped` | Released | Follow, leave |
| Releasing | `ReleaseDeferred` | Releasing, in the background | |
| Releasing | `ReleaseEnded` | Released | Report the loss, if the release found one |
| Any | `Described`, of the current allocation | The same | Follow, notify |
| Any | `Leased` | The same, confirmed for one lease period | |
| Any | `Renewed` | As for `Leased` and `Described`, without a doubt | As for `Described` |
| Any | `Doubted` | The same, with a doubt | Notify |

Lost follows a migration too, so that its release finds every allocation, but stays Lost. Releasing forgets
an original that has ended. Any other pair changes nothing.
"""

import math
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2
    from raftalloc.errors import RaftallocError


class Lease(NamedTuple):
    """An allocation, and the reason why it may have ended. A migration has two, which are renewed separately."""

    message: types_pb2.Allocation
    doubt: RaftallocError | None = None


@dataclass(frozen=True, slots=True)
class State:
    """The data that every state has."""

    current: Lease
    original: Lease | None = None
    """The allocation that `current` replaces, until it ends."""
    confirmed_until: float = -math.inf
    """The loop time until which the grant is leased, even if it has moved to a replacement."""

    def lease_of(self, allocation_id: int) -> Lease | None:
        leases = filter(None, (self.current, self.original))
        return next((each for each in leases if each.message.id == allocation_id), None)


class Held(State):
    """The holder has one allocation."""


class Moving(State):
    """The holder has a replacement, and keeps the original while it transfers its work."""


class Lost(State):
    """The allocation has ended without a replacement."""


@dataclass(frozen=True, slots=True)
class Releasing(State):
    """The holder has given the allocation up, but the cluster may not know. A later end is no loss."""

    is_in_background: bool = False


class Released(State):
    """The cluster has answered the release, or the handle was only a listing and is gone."""


class Leased(NamedTuple):
    """The lease began at this loop time."""

    leased_at: float


class Described(NamedTuple):
    """A reply or a notice has shown a live allocation."""

    message: types_pb2.Allocation


class Renewed(NamedTuple):
    """A renewal that was sent at this loop time has succeeded."""

    message: types_pb2.Allocation
    sent_at: float


class Doubted(NamedTuple):
    """An allocation may have ended."""

    allocation_id: int
    error: RaftallocError


class Replaced(NamedTuple):
    """The current allocation has a live replacement."""

    replacement: types_pb2.Allocation
    has_original_ended: bool


class Ended(NamedTuple):
    """The current allocation has ended, and no other is left."""

    error: RaftallocError


class ReleaseEnded(NamedTuple):
    """The release has an answer, with an error if the allocation had already ended."""

    error: RaftallocError | None = None


class Reverted:
    """The replacement has ended before its original."""


class OriginalEnded:
    """The original of a migration has ended, or is being released."""


class ReleaseBegan:
    """The holder has called `release`."""


class ReleaseDeferred:
    """The release has failed, and continues in the background."""


class Dropped:
    """The program no longer refers to a listed handle."""


type Event = (
    Leased
    | Described
    | Renewed
    | Doubted
    | Replaced
    | Reverted
    | OriginalEnded
    | Ended
    | ReleaseBegan
    | ReleaseDeferred
    | ReleaseEnded
    | Dropped
)


class Action(Enum):
    """The I/O that a transition needs."""

    FOLLOW = auto()
    """Watch for notices and the known end of the current allocation, or stop if it is not held."""
    RENEW = auto()
    STOP_RENEWAL = auto()
    """Stop renewing the allocation that was current before the event."""
    STOP_ALL = auto()
    LEAVE = auto()
    """Like `STOP_ALL`, but a lease that has another handle is still renewed."""
    NOTIFY = auto()
    REPORT_MOVE = auto()
    REPORT_LOSS = auto()


type Transition = tuple[State, tuple[Action, ...]]


def transition(state: State, event: Event) -> Transition:
    """Return the next state, and the actions to take in order."""
    match state, event:
        case Held() | Moving() | Lost(), ReleaseBegan():
            return _become(Releasing, state), (Action.FOLLOW, Action.STOP_ALL)
        case Releasing(), ReleaseBegan():
            return state, (Action.FOLLOW, Action.STOP_ALL)
        case Releasing(), ReleaseDeferred():
            return replace(state, is_in_background=True), ()
        case Releasing(), ReleaseEnded(error):
            return _become(Released, state), (Action.REPORT_LOSS,) if error else ()
        case Held() | Moving() | Lost(), Dropped():
            return _become(Released, state), (Action.FOLLOW, Action.LEAVE)
        case _, Leased(leased_at):
            return _confirm(state, leased_at), ()
        case _, Renewed(message, sent_at):
            # A replacement that is granted later lasts longer, and so does one with a migration deadline.
            covers_replacement = not message.replacement_id or message.migrate_ms
            if message.id == state.current.message.id and covers_replacement:
                state = _confirm(state, sent_at)
            return transition(_set_doubt(state, message.id, None), Described(message))
        case _, Doubted(allocation_id, error):
            return _set_doubt(state, allocation_id, error), (Action.NOTIFY,)
        case _, Described(message) if message.id == state.current.message.id:
            current = Lease(message, state.current.doubt)
            return replace(state, current=current), (Action.FOLLOW, Action.NOTIFY)
        case Moving() | Lost(), Described(message) if original := state.lease_of(message.id):
            state = replace(state, original=Lease(message, original.doubt))
            return (state, ()) if message.replacement_id else transition(state, Reverted())
        case Held() | Moving() | Lost(), Replaced(replacement, has_original_ended):
            state = _move(state, Lease(replacement), None if has_original_ended else state.current)
            return state, (Action.FOLLOW, Action.RENEW, Action.REPORT_MOVE)
        case Moving() | Lost(), Reverted() if state.original is not None:
            actions = Action.FOLLOW, Action.STOP_RENEWAL, Action.REPORT_MOVE
            return _move(state, state.original, None), actions
        case _, OriginalEnded():
            return _move(state, state.current, None), ()
        case Held() | Moving() | Lost(), Ended():
            return _become(Lost, state), (Action.STOP_RENEWAL, Action.FOLLOW, Action.REPORT_LOSS)
    return state, ()


def _become(kind: type[State], state: State) -> State:
    return kind(state.current, state.original, state.confirmed_until)


def _move(state: State, current: Lease, original: Lease | None) -> State:
    state = replace(state, current=current, original=original)
    if isinstance(state, Held | Moving):
        return _become(Moving if original else Held, state)
    return state


def _confirm(state: State, leased_at: float) -> State:
    return replace(state, confirmed_until=leased_at + state.current.message.lease_ttl_ms / 1000)


def _set_doubt(state: State, allocation_id: int, doubt: RaftallocError | None) -> State:
    if allocation_id == state.current.message.id:
        return replace(state, current=Lease(state.current.message, doubt))
    if state.original is not None and allocation_id == state.original.message.id:
        return replace(state, original=Lease(state.original.message, doubt))
    return state
