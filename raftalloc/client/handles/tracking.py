"""Track an allocation through migration, preemption and loss.

Changes arrive with lease renewals, other calls on the handle, or the `monitor`. A notice of an end is
used directly where possible, because looking up an ended allocation requires a server-side search
and many may end at once.

Migration is make-before-break: the cluster grants a replacement, then ends the original on release
or at a deadline. The tracker switches to the replacement and keeps the original alive so that work
can be transferred. If the replacement ends first, the tracker reverts to the original.

The tracker does the I/O. It turns replies and timers into the events of `states`, and takes the actions.
"""

import asyncio
import logging
import math
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, assert_never

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.handles import lost_grants, states
from raftalloc.client.handles.cleanup import build_release_request, build_renew_request
from raftalloc.client.handles.end_reasons import describe_end
from raftalloc.client.handles.keepalive import is_transient
from raftalloc.client.handles.known_end import LEASE_UNCONFIRMED, KnownEnd
from raftalloc.client.handles.replacements import (
    look_up,
    release_replacements,
    release_with_replacements,
)
from raftalloc.client.handles.states import Action
from raftalloc.client.rpc.long_polls import long_poll_backoff
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import OutcomeUnknown, RaftallocError, Rejected, Unavailable
from raftalloc.values.times import to_datetime

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftalloc.api.gpu_cards import GpuCard
    from raftalloc.client.client import Client
    from raftalloc.client.handles.cards import CardReader, Cards
    from raftalloc.client.handles.keepalive import KeepAlive

ENDED_CODES: Final = ("ALREADY_ENDED", "LEASE_EXPIRED", "UNKNOWN_ALLOCATION")
_MIGRATION_REASONS: Final = ("MIGRATED", "MIGRATION_UNDONE")
"""End reasons after which the holder still has another allocation."""
_LIVE_STATES: Final = (
    types_pb2.Allocation.STATE_LIVE,
    types_pb2.Allocation.STATE_PREEMPTING,
    types_pb2.Allocation.STATE_MIGRATING,
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Move:
    """A migration from one allocation to its replacement.

    Attributes:
        old_id: ID of the replaced allocation.
        old_node_id: Its node.
        new_id: ID of the replacement.
        new_node_id: Its node.
        deadline: When the old allocation ends; None if it lasts until released.
    """

    old_id: int
    old_node_id: str
    new_id: int
    new_node_id: str
    deadline: datetime | None


class AllocationTracker:
    """Tracks one member: its current allocation (`message`) and the original of a migration."""

    def __init__(
        self,
        client: Client,
        keep_alive: KeepAlive,
        card_reader: CardReader,
        message: types_pb2.Allocation,
        *,
        on_update: Callable[[], None],
        on_move: Callable[[Move], None],
        on_loss: Callable[[RaftallocError], None],
    ) -> None:
        """Register callbacks for state updates, migrations and loss.

        `on_loss` fires, possibly more than once, when the allocation ends without a replacement.
        """
        self._client = client
        self._keep_alive = keep_alive
        self._card_reader = card_reader
        self._cards_by_node: dict[str, Cards] = {}
        self._on_update = on_update
        self._on_move = on_move
        self._on_loss = on_loss
        self._tasks: set[asyncio.Task[object]] = set()
        self.on_change: Callable[[AllocationTracker], None] | None = None
        """Called when `message` or `is_held` changes."""
        self._state: states.State = states.Held(states.Lease(message))
        self._finished: list[types_pb2.Allocation] = []
        """The originals of finished moves, until their release has an answer."""
        self.renews_from = -math.inf
        """No renewal is sent before this loop time, even for a replacement."""
        self.is_holder = True
        """False for a handle that only lists an allocation, which may be another process's."""
        self.has_block = False
        self.known_end = KnownEnd(self._ask_about_end, on_update)

    @property
    def unconfirmed(self) -> RaftallocError | None:
        """Set while the lease is unconfirmed after a TTL or a known end, or has ended but may have a replacement."""
        return self._state.current.doubt or self.known_end.doubt

    @property
    def message(self) -> types_pb2.Allocation:
        return self._state.current.message

    @property
    def is_held(self) -> bool:
        """Whether the holder still wants the allocation, and it is not known to have ended."""
        return isinstance(self._state, (states.Held, states.Moving))

    @property
    def is_given_up(self) -> bool:
        """Whether the holder has begun the release, which may have yet to reach the cluster."""
        return isinstance(self._state, (states.Releasing, states.Released))

    @property
    def released(self) -> bool:
        return isinstance(self._state, states.Released)

    @property
    def _original(self) -> types_pb2.Allocation | None:
        return None if self._state.original is None else self._state.original.message

    @property
    def _is_releasing_in_background(self) -> bool:
        return isinstance(self._state, states.Releasing) and self._state.is_in_background

    @property
    def cards(self) -> tuple[GpuCard, ...]:
        """The cards of the current allocation. Raises the error that prevented reading them."""
        if not self.message.devices:
            return ()
        cards = self._cards_by_node.get(self.message.node_id, ())
        if not isinstance(cards, RaftallocError) and max(self.message.devices) >= len(cards):
            problem = f"the GPUs of allocation {self.message.id} are unknown on its node"
            raise Rejected("NODE_STATE", problem, remedy="get a new handle with allocations_of")
        if isinstance(cards, RaftallocError):
            raise cards
        return tuple(cards[device] for device in self.message.devices)

    async def read_cards(self, message: types_pb2.Allocation) -> None:
        """Prepare `cards` for an allocation that is, or is about to become, the current one."""
        if message.devices:
            self._cards_by_node[message.node_id] = await self._card_reader.read(message)

    def start_renewing(self, leased_at: float | None = None) -> None:
        """Pass the loop time at which the lease began, if that was before now."""
        leased_at = loop_time() if leased_at is None else leased_at
        if self.message.lease_ttl_ms:
            self._apply(states.Leased(leased_at))
            self.known_end.start(self.message, leased_at, self.renews_from)
            has_run_out = loop_time() >= self._state.confirmed_until
            # The renewal's timer would fire only after the caller has looked at its handle.
            if has_run_out and self.message.state in _LIVE_STATES:
                self._on_unconfirmed(self.message.id)
        self._renew_current(leased_at)

    def renew_now(self) -> None:
        """Begin to renew a resumed lease, whose age is only an estimate, without further delay."""
        self.renews_from = -math.inf
        self._keep_alive.renew_now(self.message.id)

    def _renew_current(self, leased_at: float) -> None:
        allocation_id = self.message.id
        self._keep_alive.start(
            self.message,
            on_renewal=self._on_renewal,
            on_unconfirmed=lambda: self._on_unconfirmed(allocation_id),
            on_loss=partial(self._on_renewal_failure, allocation_id),
            leased_at=leased_at,
            not_before=self.renews_from,
        )

    def report_if_ended(self) -> None:
        """Report the loss of a grant that ended before its handle was made."""
        has_ended = self.message.state == types_pb2.Allocation.STATE_ENDED
        if has_ended and self.message.end_reason not in _MIGRATION_REASONS:
            self._report_loss(self.message)

    def update(self, message: types_pb2.Allocation) -> None:
        """Record new state of the current or previous allocation, following any migration."""
        self._apply(states.Described(message))
        self._look_for_replacement(message)

    async def refresh(self, renewal_error: RaftallocError | None = None) -> None:
        """Fetch the allocation's state and follow any migration or loss.

        `renewal_error` is the error that stopped lease renewal, if any. Raises `Unavailable` or
        `OutcomeUnknown`.
        """
        current_id = self.message.id
        allocation = latest = await self._get_or_placeholder(current_id)
        while latest.replacement_id:
            latest = await self._get_or_placeholder(latest.replacement_id)
        if latest.id != current_id:
            await self.read_cards(latest)
        original_is_live = (
            self._original is not None
            and (await self._get_or_placeholder(self._original.id)).state in _LIVE_STATES
        )
        if self.is_given_up or self.message.id != current_id:
            return
        has_ended = renewal_error is not None or allocation.state not in _LIVE_STATES
        if not has_ended:
            self._apply(states.Described(allocation))
        if latest.id != current_id and latest.state in _LIVE_STATES:
            self._apply(states.Replaced(latest, has_ended))
        # The original may have been released during the await.
        elif has_ended and original_is_live and self._original is not None:
            self._apply(states.Reverted())
        elif has_ended:
            self._report_loss(latest, renewal_error)

    async def handle_change(self, message: types_pb2.Allocation) -> None:
        """Apply a row of `FollowResponse.changed`. Raises `Unavailable` or `OutcomeUnknown`."""
        if not self.is_held or message.id != self.message.id:
            return
        may_move = message.replacement_id or message.end_reason in _MIGRATION_REASONS
        if message.state in _LIVE_STATES and not may_move:
            self.update(message)
        elif message.end_reason and not may_move and self._original is None:
            self._report_loss(message)
        else:
            await self.refresh()

    async def finish_move(self) -> None:
        """Release the original after a migration."""
        if (original := self._original) is not None:
            self._apply(states.OriginalEnded())
            self._keep_alive.stop(original.id)
            self._finished.append(original)
        for original in self._finished.copy():
            await self._release(original, ignore_ended=True)
            self._finished = [each for each in self._finished if each is not original]

    def stop(self) -> None:
        """Stop renewing and following the allocation, before its release."""
        self._apply(states.ReleaseBegan())

    def drop(self) -> None:
        """Leave the allocation to its other handles, or let its lease expire."""
        self._apply(states.Dropped())

    def defer_release(self) -> list[types_pb2.Allocation]:
        """Return the allocations that the caller must now release in the background."""
        if self.released or self._is_releasing_in_background:
            return []
        self._apply(states.ReleaseDeferred())
        return list(filter(None, (*self._finished, self._original, self.message)))

    async def release(self) -> None:
        """Release the allocation and any replacement. Raises `Rejected` if already ended."""
        if self.released:
            return
        if not self.is_given_up:
            self.stop()
        other_id = 0
        if self._original is not None:
            other_id = await self._release(self._original, ignore_ended=True)
            self._apply(states.OriginalEnded())
        loss: Rejected | None = None
        try:
            replacement_id = await self._release(self.message)
        except Rejected as error:
            if error.code not in ENDED_CODES:
                raise
            ended = await look_up(self._client, self.message.id)
            replacement_id = ended.replacement_id
            if not (replacement_id or self._is_releasing_in_background):
                loss = error
        await release_replacements(self._client, replacement_id)
        # An original may have migrated again.
        if other_id != self.message.id:
            await release_replacements(self._client, other_id)
        for original in self._finished:
            await release_with_replacements(self._client, original)
        self._apply(states.ReleaseEnded(loss and _loss_error(ended, loss)))
        if loss is not None:
            raise loss

    def _apply(self, event: states.Event) -> None:
        old = self.message
        self._state, actions = states.transition(self._state, event)
        if old.devices and self.is_holder:
            self._record_loss(event, old)
        for action in actions:
            self._act(action, event, old)

    def _record_loss(self, event: states.Event, old: types_pb2.Allocation) -> None:
        """Remember a grant whose cards may be withheld, before the program can ask for them again."""
        match event:
            case states.Ended() | states.Doubted() | states.ReleaseDeferred():
                lost_grants.record_lost(old, has_open_block=self.has_block)
            case states.ReleaseEnded(error) if error:
                lost_grants.record_lost(old)
            case states.Renewed(message) if self.is_held:
                lost_grants.forget(message)
        if self.is_given_up:
            lost_grants.record_release(old)

    def _act(self, action: Action, event: states.Event, old: types_pb2.Allocation) -> None:
        """Take one action. `old` was the current allocation before the event."""
        new = self.message
        match action:
            case Action.FOLLOW:
                if self.is_held:
                    self.known_end.watch(new)
                else:
                    self.known_end.stop()
                if self.on_change is not None:
                    self.on_change(self)
            case Action.RENEW:
                self._renew_current(self._state.confirmed_until - new.lease_ttl_ms / 1000)
                _log.info(
                    "allocation %d was replaced by %d on node %s", old.id, new.id, new.node_id
                )
            case Action.STOP_RENEWAL:
                # Another handle may share the lease, and has yet to learn of its end.
                self._keep_alive.leave(old.id, self._on_renewal)
            case Action.STOP_ALL | Action.LEAVE:
                for task in self._tasks:
                    task.cancel()
                for message in filter(None, (self._original, new)):
                    if action is Action.LEAVE:
                        self._keep_alive.leave(message.id, self._on_renewal)
                    else:
                        self._keep_alive.stop(message.id)
            case Action.NOTIFY:
                self._on_update()
            case Action.REPORT_MOVE:
                deadline = to_datetime(old.migrate_ms)
                self._on_move(Move(old.id, old.node_id, new.id, new.node_id, deadline))
            case Action.REPORT_LOSS:
                assert isinstance(event, states.Ended | states.ReleaseEnded)
                assert event.error is not None
                self._on_loss(event.error)
            case _:
                assert_never(action)

    def _look_for_replacement(self, message: types_pb2.Allocation) -> None:
        if message.id == self.message.id and message.replacement_id and not self._tasks:
            self._spawn(self._adopt_replacement(message.replacement_id))

    async def _adopt_replacement(self, replacement_id: int) -> None:
        """Switch to the replacement if it is live. After an error, the next update retries."""
        try:
            allocation = await self._get(replacement_id)
        except RaftallocError as error:
            _log.warning(
                "could not follow the migration of allocation %d, will retry: %s",
                self.message.id,
                error,
            )
            return
        await self.read_cards(allocation)
        if allocation.state in _LIVE_STATES and self.message.id != allocation.id:
            self._apply(states.Replaced(allocation, has_original_ended=False))

    def _report_loss(
        self, ended: types_pb2.Allocation, fallback: RaftallocError | None = None
    ) -> None:
        self._apply(states.Ended(_loss_error(ended, fallback)))

    def _on_renewal(self, message: types_pb2.Allocation, sent_at: float) -> None:
        if message.id == self.message.id and message.expires_ms != self.message.expires_ms:
            self.known_end.record_lease(message, sent_at)
        self._apply(states.Renewed(message, sent_at))
        self._look_for_replacement(message)

    async def _ask_about_end(self) -> None:
        """Learn whether the allocation still exists. Unlike a read, a renewal is open to every holder."""
        message = self.message
        for failures in count():
            try:
                response = await self._client.allocator.renew(build_renew_request(message))
            except RaftallocError as error:
                if not is_transient(error):
                    await self._confirm_loss(message.id, error)
                    return
                await long_poll_backoff(failures)
            else:
                self.update(response.allocation)
                return

    def _on_unconfirmed(self, allocation_id: int) -> None:
        lease = self._state.lease_of(allocation_id)
        if lease is None or lease.doubt is not None:
            return
        warning = Rejected(
            LEASE_UNCONFIRMED,
            f"the lease of allocation {allocation_id} has not been confirmed for "
            f"{self.message.lease_ttl_ms / 1000:g} s and may have expired",
            remedy="stop using the resources",
        )
        _log.warning("%s", warning)
        self._apply(states.Doubted(allocation_id, warning))

    def _on_renewal_failure(
        self, allocation_id: int, error: RaftallocError, expires_at: float
    ) -> None:
        if self._original is not None and allocation_id == self._original.id:
            self._apply(states.OriginalEnded())
        elif allocation_id == self.message.id and not self.is_given_up:
            confirming = self._spawn(self._confirm_loss(allocation_id, error))
            # The renewal's own timer has stopped, and the lookup may outlast the lease.
            expiry = confirming.get_loop().call_at(expires_at, self._on_unconfirmed, allocation_id)
            confirming.add_done_callback(lambda _: expiry.cancel())

    async def _confirm_loss(self, allocation_id: int, error: RaftallocError) -> None:
        """Check for a migration or rollback before reporting a failed renewal as a loss."""
        if isinstance(error, Rejected) and error.code == "LEASE_EXPIRED" and self._original is None:
            # The lookup can take as long as its timeout.
            self._apply(states.Doubted(allocation_id, error))
        outages = self._client._caller.outages
        failures = 0
        while self.is_held and self.message.id == allocation_id and not outages.is_client_closed:
            try:
                await self.refresh(error)
            except Unavailable, OutcomeUnknown:
                if self.message.id == allocation_id:  # A notice may have brought the replacement.
                    self._apply(states.Doubted(allocation_id, error))
                await long_poll_backoff(failures)
                failures += 1
            except RaftallocError as refresh_error:
                _log.warning(
                    "could not determine the state of allocation %d: %s",
                    allocation_id,
                    refresh_error,
                )
                self._report_loss(self.message, error)

    async def _get(self, allocation_id: int) -> types_pb2.Allocation:
        return (
            await self._client.allocator.get(allocator_pb2.GetRequest(id=allocation_id))
        ).allocation

    async def _get_or_placeholder(self, allocation_id: int) -> types_pb2.Allocation:
        """Get an allocation, or an ID-only placeholder if its history is no longer stored."""
        try:
            return await self._get(allocation_id)
        except Rejected:
            return types_pb2.Allocation(id=allocation_id)

    async def _release(self, message: types_pb2.Allocation, *, ignore_ended: bool = False) -> int:
        """Release an allocation and return the ID of its replacement, or 0."""
        try:
            return (
                await self._client.allocator.release(build_release_request(message))
            ).replacement_id
        except Rejected as error:
            if not (ignore_ended and error.code in ENDED_CODES):
                raise
            return 0

    def _spawn(self, coroutine: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        task = asyncio.get_running_loop().create_task(coroutine, name=f"follow-{self.message.id}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _loss_error(ended: types_pb2.Allocation, fallback: RaftallocError | None) -> RaftallocError:
    """Build an error from the end reason, falling back to `fallback` if it is unknown."""
    reason = ended.end_reason
    if not reason:
        return fallback or Rejected("ALREADY_ENDED", f"allocation {ended.id} has already ended")
    numbers = {"ended_ms": ended.ended_ms}
    message = f"allocation {ended.id} has ended: {describe_end(ended)}"
    return Rejected(reason, message, numbers=numbers)
