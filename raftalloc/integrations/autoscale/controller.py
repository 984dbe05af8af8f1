"""The autoscaler's loop. The cluster decides and remembers; this only calls the hook.

Each order is passed to the hook at most once, by the process that `ScalePool` returned it to. A
deletion is repeated until it succeeds. The loop therefore needs no state of its own, and several can
run side by side.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

from raftalloc.api.v1 import pools_pb2
from raftalloc.core.model.fleet.pools import REMOVING
from raftalloc.core.model.quantities import format_quantity
from raftalloc.errors import OutcomeUnknown, Rejected, Unavailable
from raftalloc.integrations.autoscale.hooks import Hook, HookFailed, NodeChange

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from raftalloc.client.client import Client

HOOKS_MAX: Final = 16
"""Hook calls in progress at once."""
BACKOFF_MAX_SECONDS: Final = 300.0
_STALE_SECONDS: Final = 86_400.0
_CLUSTER_ERRORS: Final = (Unavailable, OutcomeUnknown, Rejected)


@dataclass(frozen=True, slots=True)
class Report:
    """One result for the operator. `node_id` and `pool` are empty if it concerns neither."""

    message: str
    pool: str = ""
    node_id: str = ""
    failed: bool = False


class _Backoff:
    """Doubles the delay after each failure of a key, until it succeeds."""

    def __init__(self, first_seconds: float) -> None:
        self._first_seconds = first_seconds
        self._delays: dict[str, tuple[float, float]] = {}

    def is_due(self, key: str) -> bool:
        return key not in self._delays or self._delays[key][1] <= asyncio.get_running_loop().time()

    def fail(self, key: str) -> None:
        if self.is_due(key):  # Calls that fail together count once.
            previous, _ = self._delays.get(key, (self._first_seconds, 0.0))
            delay = min(2 * previous, BACKOFF_MAX_SECONDS)
            self._delays[key] = delay, asyncio.get_running_loop().time() + delay

    def reset(self, key: str) -> None:
        self._delays.pop(key, None)

    def forget_stale(self) -> None:
        """Forget the keys that were not retried when due, such as those of deleted pools and nodes."""
        now = asyncio.get_running_loop().time()
        for key, (_, due_at) in list(self._delays.items()):
            if now - due_at > _STALE_SECONDS:
                del self._delays[key]


class Autoscaler:
    """Scales the named pools, or all elastic pools if `names` is empty. Times are in seconds."""

    def __init__(
        self,
        client: Client,
        hook: Hook,
        *,
        names: Sequence[str],
        interval: float,
        hook_timeout: float,
        report: Callable[[Report], None],
    ) -> None:
        self._pools = client.pools
        self._hook = hook
        self._names = names
        self._interval = interval
        self._hook_timeout = hook_timeout
        self._report = report
        self._ordering, self._deleting = _Backoff(interval), _Backoff(interval)
        self._slots = asyncio.Semaphore(HOOKS_MAX)
        self._in_progress: dict[str, asyncio.Task[None]] = {}
        self._retired: dict[str, set[str]] = {}
        self._is_stopping = False

    async def run(self, stop: asyncio.Event) -> None:
        """Scale until `stop` is set, then wait for the hook calls that have begun."""
        while not stop.is_set():
            await self._scale_all()
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), self._interval)
        self._is_stopping = True
        await self._finish()

    async def run_once(self) -> None:
        """Scale once, and wait for the hook calls."""
        await self._scale_all()
        await self._finish()

    async def _finish(self) -> None:
        await asyncio.gather(*self._in_progress.values())

    async def _scale_all(self) -> None:
        try:
            pools = (await self._pools.list_pools()).pools
        except _CLUSTER_ERRORS as error:
            self._report(Report(f"cannot read the pools: {error}", failed=True))
            return
        self._forget_departed({pool.spec.name for pool in pools})
        for pool in pools:
            if pool.HasField("size") and (pool.spec.name in self._names or not self._names):
                try:
                    await self._scale(pool)
                except _CLUSTER_ERRORS as error:
                    self._report(Report(f"cannot scale: {error}", pool.spec.name, failed=True))

    def _forget_departed(self, pool_names: set[str]) -> None:
        self._retired = {name: ids for name, ids in self._retired.items() if name in pool_names}
        self._ordering.forget_stale()
        self._deleting.forget_stale()

    async def _scale(self, pool: pools_pb2.Pool) -> None:
        spec = pool.spec
        size = pool.size
        if size.retry_ms:  # The cluster backs off, so a second delay is not needed.
            self._ordering.reset(spec.name)
        is_due = size.scaling_due and self._ordering.is_due(spec.name)
        if is_due:
            scaled = await self._pools.scale_pool(pools_pb2.ScalePoolRequest(name=spec.name))
            for node_id in scaled.ordered_node_ids:
                self._start(node_id, self._create(_build_change("create", node_id, spec)))
        if not (is_due or size.removing):
            return
        managed = (await self._pools.get_pool(pools_pb2.GetPoolRequest(name=spec.name))).managed
        retired = [node for node in managed if node.stage == REMOVING]
        self._retired[spec.name] = {node.node_id for node in retired}
        for node in retired:
            if node.node_id not in self._in_progress and self._deleting.is_due(node.node_id):
                change = _build_change("delete", node.node_id, spec)
                self._start(node.node_id, self._delete(change, node.reason))

    def _start(self, node_id: str, work: Coroutine[None, None, None]) -> None:
        task = self._in_progress[node_id] = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._in_progress.pop(node_id))

    async def _create(self, change: NodeChange) -> None:
        async with self._slots:
            try:
                if self._is_stopping or change.node_id in self._retired.get(change.pool, ()):
                    await self._abandon(change)
                    return
                await asyncio.wait_for(self._hook(change), self._hook_timeout)
            except TimeoutError:
                # The machine may still appear, so deleting it now could leave it behind.
                self._ordering.fail(change.pool)
                waiting = "the order stands until the pool's startup timeout"
                self._note(change, f"create {self._timed_out()}; {waiting}", failed=True)
            except HookFailed as error:
                self._ordering.fail(change.pool)
                self._note(change, f"create failed: {error}", failed=True)
                await self._abandon(change)
            else:
                self._ordering.reset(change.pool)
                self._note(change, "ordered")

    async def _abandon(self, change: NodeChange) -> None:
        with suppress(*_CLUSTER_ERRORS):  # The order then times out.
            await self._pools.abandon_order(pools_pb2.AbandonOrderRequest(node_id=change.node_id))

    async def _delete(self, change: NodeChange, reason: str) -> None:
        async with self._slots:
            if self._is_stopping:
                return
            try:
                await asyncio.wait_for(self._hook(change), self._hook_timeout)
                request = pools_pb2.ConfirmRemovalRequest(node_id=change.node_id)
                await self._pools.confirm_removal(request)
            except (TimeoutError, HookFailed, *_CLUSTER_ERRORS) as error:
                self._deleting.fail(change.node_id)
                problem = self._timed_out() if type(error) is TimeoutError else f"failed: {error}"
                self._note(change, f"delete {problem}; it will be retried", failed=True)
            else:
                self._deleting.reset(change.node_id)
                self._note(change, f"deleted ({reason})")

    def _timed_out(self) -> str:
        return f"did not finish within {self._hook_timeout:g}s"

    def _note(self, change: NodeChange, message: str, *, failed: bool = False) -> None:
        self._report(Report(message, change.pool, change.node_id, failed))


def _build_change(
    action: Literal["create", "delete"], node_id: str, spec: pools_pb2.PoolSpec
) -> NodeChange:
    template = spec.elastic
    capacity = {kind: format_quantity(kind, n) for kind, n in sorted(template.capacity.items())}
    attributes = dict(sorted(template.attributes.items()))
    return NodeChange(action, node_id, spec.name, capacity, list(template.devices), attributes)
