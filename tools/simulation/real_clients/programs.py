"""The programs that the client processes run. They use only the public methods of `ResourceManager`."""

import asyncio
import math
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raftalloc import AllocationLost, ResourceRequest
from raftalloc.errors import InvalidRequest, OutcomeUnknown, RaftallocError, Rejected, Unavailable
from tools.simulation.real_clients.calls import Call
from tools.simulation.real_clients.process import ALLOCATE_ONLY, SERVICE, TENANT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc import ResourceManager
    from raftalloc.client.handles.allocation import Allocation
    from tools.simulation.real_clients.operator import Operator
    from tools.simulation.real_clients.oracles.combined import Oracles
    from tools.simulation.real_clients.process import ClientProcess
    from tools.simulation.rng import RandomSource

ATTEMPTS = 3
WORK_LEASES = (0.05, 0.6, 1.5, 3)
_FORMS: tuple[dict[str, Any], ...] = ({}, {}, {}, {"count": 2, "gang": True}, {"count": 2})
_OUTAGE = (Unavailable, OutcomeUnknown)


@dataclass(frozen=True)
class Step:
    """A step of a workflow. Each node has one core, so a node is a unit."""

    method: str
    options: dict[str, Any]

    @property
    def has_key(self) -> bool:
        return "idempotency_key" in self.options


def draw_step(rng: RandomSource, number: int, lease_seconds: float, principal: str) -> Step:
    agent_id = f"step{number}-7d9f8b6c5-x2k4q"
    method = rng.choice(("acquire",) * 4 + ("allocate_resources", "allocate_many"))
    options = {
        "agent_id": agent_id,
        "agent_type": TENANT,
        "priority": rng.choice(("low", "low", "high")),
        "lease_ttl": lease_seconds,
        "resources": {"cpu": 1, "memory": 2},
        **({} if method == "allocate_many" else rng.choice(_FORMS)),
    }
    if rng.happens(0.1):  # Only its holder frees such a grant, so it must not take a unit.
        return Step(method, options | {"resources": {"db_connections": 1}, "lease_ttl": 0})
    if method == "acquire" and rng.happens(0.6):
        options["idempotency_key"] = agent_id.ljust(rng.choice((0, 256)), "k")
    if principal != ALLOCATE_ONLY:
        # Only `acquire` keeps a queued request under its lease, so only it may wait for ever.
        forever = (True, True) if method == "acquire" else ()
        options["wait"] = rng.choice((None, 2, 2 * lease_seconds, *forever))
        if options["wait"] is True and "count" in options and "gang" not in options:
            options["wait"] = 8 * lease_seconds  # A partly granted array can deadlock with a gang.
    if rng.happens(0.3):
        options["duration"] = rng.choice((0.3, 0.5, 1.2)) * lease_seconds
    return Step(method, options)


class Program:
    """One task of a process."""

    def __init__(
        self,
        process: ClientProcess,
        manager: ResourceManager,
        rng: RandomSource,
        oracles: Oracles,
        operator: Operator,
        lease_seconds: float,
        record: Callable[[str, str], None],
    ) -> None:
        self._process = process
        self._manager = manager
        self._rng = rng
        self._oracles = oracles
        self._operator = operator
        self._facts = oracles.facts
        self._lease_seconds = lease_seconds
        self._record = record

    async def run_step(self, step: Step) -> None:
        """Run the step, and repeat a call that fails or that the program's own timeout cancels."""
        for _ in range(ATTEMPTS):
            count = self._rng.choice((2, 3)) if step.method == "allocate_many" else 1
            calls = [self._open_call(step, is_in_batch=count > 1) for _ in range(count)]
            self._record(step.method, str(calls[0]))
            timeout_seconds = self._rng.choice((0.004, 0.01, 3, self._lease_seconds, *[None] * 8))
            for call in calls:
                call.gives_up_at = call.called_at + (timeout_seconds or math.inf)
            try:
                with self._ending_on_error(calls):
                    async with asyncio.timeout(timeout_seconds) as scope:
                        handles = await getattr(self, f"_{step.method}")(calls)
            except (TimeoutError, *_OUTAGE) as error:
                calls[0].keeps_grant |= step.has_key and not self._was_queued(calls[0], scope)
                self._record("interrupted", f"{calls[0]}: {error!r}")
                continue
            except Rejected as error:
                self._record(error.code, f"{calls[0]}: {error.message}")
                if step.has_key:
                    self._oracles.keys.check_rejection(calls[0], error)
                else:
                    self._oracles.requests.check_refusal(calls[0])
            else:
                await self._hold_all(calls, handles)
            return

    async def hold_connection(self) -> None:
        """Hold a leased grant that has no rivals for four lease periods."""
        options = {
            "agent_id": SERVICE,
            "agent_type": TENANT,
            "lease_ttl": self._lease_seconds,
            "resources": {"db_connections": 1},
        }
        call = self._open_call(Step("acquire", options), is_in_batch=False)
        call.cancels_on_loss = False
        request = ResourceRequest(**call.options)
        with suppress(Rejected, *_OUTAGE), self._ending_on_error([call]):
            # It must outlast a restart of all replicas, so that its next renewal is checked.
            async with self._manager.acquire(request, cancel_on_loss=False) as handle:
                self._enter(call, handle)
                await asyncio.sleep(4 * self._lease_seconds)
                self._end(call)

    async def resume(self, agent_id: str) -> None:
        """Take over the grants of a dead agent, as after its restart."""
        called_at = self._facts.now
        with suppress(*_OUTAGE):
            keep_alive = self._rng.choice((None, True))
            found = await self._manager.allocations_of(agent_id, keep_alive=keep_alive)
            # The handle of an original follows its migration, so the replacement needs no block.
            grants = self._facts.ledger.grants
            listed = [grants[each.id] for each in found]
            calls = []
            handles = []
            for handle, grant in zip(found, listed, strict=True):
                if grant.original not in listed:
                    call = Call(self._process, {"agent_id": agent_id}, called_at, handle=handle)
                    call.is_resumption = True
                    call.entered_at = self._facts.now
                    self._facts.calls.all.append(call)
                    self._facts.ledger.record_resumption(call)
                    calls.append(call)
                    handles.append(handle)
            self._record("resumes", f"{self._process.name} {[each.id for each in found]}")
            await self._hold_all(calls, handles)
            for replacement in (each for each in found if each not in handles):
                with suppress(Rejected):
                    await replacement.release()

    async def show_status(self, agent_id: str) -> None:
        """List an agent's allocations in a script that ends within two seconds."""
        with suppress(*_OUTAGE):
            found = await self._manager.allocations_of(agent_id)
            self._record("lists", f"{self._process.name} {[each.id for each in found]}")
            await asyncio.sleep(self._rng.choice((0.1, 1, 1.8)))
        await self.close()

    async def close(self) -> None:
        """Close the manager, whatever the other tasks of its process are doing."""
        if self._process.is_closed:
            return
        self._process.is_closed = True
        for call in self._facts.calls.all:
            if call.process is self._process and call.is_open:
                self._record("closes", str(call))
                call.ended_at = self._facts.now
                is_queued = call.handle is None and self._is_queued(call)
                call.keeps_grant = not (is_queued or (call.is_acquire and call.handle is not None))
        await self._manager.close()

    def _open_call(self, step: Step, *, is_in_batch: bool) -> Call:
        calls = self._facts.calls.all
        options = step.options | ({} if step.has_key else {"workflow_id": f"call{len(calls)}"})
        call = Call(self._process, options, self._facts.now, is_in_batch=is_in_batch)
        call.is_acquire = step.method == "acquire"
        calls.append(call)
        return call

    def _was_queued(self, call: Call, scope: asyncio.Timeout) -> bool:
        return scope.expired() and self._is_queued(call)

    def _is_queued(self, call: Call) -> bool:
        """Return whether the client must have had the reply that its request is queued."""
        requests = self._facts.ledger.requests_of(call.agent_id)
        queued_by = call.ended_at - 1.6
        return any(each.call is call and each.made_at < queued_by for each in requests[-3:])

    @contextmanager
    def _ending_on_error(self, calls: list[Call]) -> Iterator[None]:
        try:
            yield
        except BaseException:
            for call in calls:
                self._end(call)
            raise

    def _end(self, call: Call) -> None:
        call.ended_at = min(call.ended_at, self._facts.now)

    async def _acquire(self, calls: list[Call]) -> list[Allocation]:
        (call,) = calls
        options = dict(call.options)
        call.cancels_on_loss = not self._rng.happens(0.4)
        # The oracles must also see a holder that goes on after a loss.
        if not call.cancels_on_loss:
            options["cancel_on_loss"] = False
        if self._rng.happens(0.4):
            call.notices = 0
            options["on_notice"] = lambda _: setattr(call, "notices", (call.notices or 0) + 1)
        return [await self._manager.acquire(options.pop("resources"), **options)]

    async def _allocate_resources(self, calls: list[Call]) -> list[Allocation]:
        return [await self._manager.allocate_resources(ResourceRequest(**calls[0].options))]

    async def _allocate_many(self, calls: list[Call]) -> list[Allocation]:
        requests = [ResourceRequest(**call.options) for call in calls]
        return await self._manager.allocate_many(requests, largest_first=self._rng.happens(0.5))

    async def _hold_all(self, calls: list[Call], handles: list[Allocation]) -> None:
        pairs = zip(calls, handles, strict=True)
        await asyncio.gather(*(self._hold(call, handle) for call, handle in pairs))

    async def _hold(self, call: Call, handle: Allocation) -> None:
        if not call.is_open:
            call.keeps_grant = True  # The manager was closed while the grant was on its way.
            return
        if not handle:
            self._end(call)
            self._record("refused", f"{call}: {handle.reason}")
            self._oracles.requests.check_refusal(call)
            return
        work_seconds = self._rng.choice(WORK_LEASES) * self._lease_seconds
        is_cancelled = self._rng.happens(0.2)
        # After an outage, the release continues in the background.
        with suppress(TimeoutError, *_OUTAGE), self._expecting_loss(call):
            async with asyncio.timeout(work_seconds / 2 if is_cancelled else None), handle:
                self._enter(call, handle)
                watchers = self._start_watchers(call, handle)
                try:
                    await self._work(call, handle, work_seconds)
                finally:
                    self._end(call)
                    self._record("left", f"{call} {handle.id}")
                    for watcher in watchers:
                        watcher.cancel()
                if self._rng.happens(0.3) and not self._process.is_closed:
                    with suppress(Rejected):
                        await handle.release()
                        self._oracles.holders.check_release(call)

    def _enter(self, call: Call, handle: Allocation) -> None:
        call.handle = handle
        call.entered_at = self._facts.now
        self._record("entered", f"{call} {[each.id for each in handle.members]}")
        for member in handle.members:  # A key can bring back the request of an earlier call.
            grant = self._facts.ledger.grants[member.id]
            for each in grant.request.grants if call.key else ():
                each.call = each.request.call = call
        self._oracles.requests.check_grant(call)
        self._oracles.holders.check_entry(call)
        self._oracles.holders.check_blocks()
        if call.key:
            self._oracles.keys.check_promptness(call)

    @contextmanager
    def _expecting_loss(self, call: Call) -> Iterator[None]:
        try:
            yield
        except AllocationLost as error:
            self._record("cancelled-on-loss", f"{call}: {error.code}")
            if not call.cancels_on_loss:
                raise

    def _start_watchers(self, call: Call, handle: Allocation) -> list[asyncio.Task[None]]:
        async def await_loss() -> None:
            with suppress(RaftallocError):
                await handle.wait_lost()
            call.awaits_loss = False

        async def await_moves(moves: list[int]) -> None:
            with suppress(RaftallocError):
                while True:
                    moves.append((await handle.wait_moved()).new_id)

        async def await_notice() -> None:
            try:
                await handle.wait_preempting()
                call.notices = 1
            except RaftallocError:
                call.notices = None

        watchers = []
        may_read = self._process.principal != ALLOCATE_ONLY
        if may_read and self._rng.happens(0.2):
            call.awaits_loss = True
            watchers.append(await_loss())
        if may_read and self._rng.happens(0.2):
            call.moves = []
            watchers.append(await_moves(call.moves))
        if may_read and call.notices is None and self._rng.happens(0.2):
            call.notices = 0
            watchers.append(await_notice())
        return list(map(asyncio.create_task, watchers))

    async def _work(self, call: Call, handle: Allocation, seconds: float) -> None:
        """Keep working after a loss, so that the oracles see what such a holder can change."""
        for _ in range(4):
            await asyncio.sleep(seconds / 4)
            if self._process.is_closed:
                return
            with suppress(Rejected, *_OUTAGE):
                await self._act(call, handle)
        if self._rng.happens(0.3):
            self._operator.race_with(self._rng.choice(handle.members).id)
            await asyncio.sleep(self._rng.uniform(0, 0.01))

    async def _act(self, call: Call, handle: Allocation) -> None:
        action = self._rng.choice(("finish_move", "finish_move", "resize", "extend", "", ""))
        if action == "finish_move":
            member_ids = [each.id for each in handle.members]
            is_first = call.finished_move_at == -math.inf
            call.finished_move_at = self._facts.now
            await handle.finish_move()
            if is_first and not call.is_resumption:
                self._oracles.holders.check_finished_move(call, member_ids)
        elif action == "resize" and handle.node_id:
            await handle.resize({"cpu": 1, "memory": self._rng.choice((1, 2))})
        elif action == "extend" and handle.ends_at:
            grants = self._facts.ledger.grants
            ends_ms = {each.id: grants[each.id].ends_ms + 4000 for each in handle.members}
            await handle.renew(extension=4)
            self._oracles.holders.check_extension(call, ends_ms)


def is_expected(error: Exception, process: ClientProcess) -> bool:
    """Return whether a program may end with this error, as its calls do once its manager is closed."""
    return process.is_closed and isinstance(error, (InvalidRequest, *_OUTAGE))
