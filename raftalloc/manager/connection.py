"""The open state of a manager: its backend, and one session for each event loop in use.

Leases and heartbeats belong to the background session, so that they do not depend on the
application's loop. All other calls stay on the caller's loop, which saves two thread switches.

`raftalloc.agent` is imported only where it is used, because it would double the start-up time of a script.
"""

import asyncio
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

from raftalloc.api.v1 import fleet_pb2
from raftalloc.client.client import close_sessions, disconnect_if_idle, observe_calls
from raftalloc.client.handles.session import Session
from raftalloc.client.rpc.fork import FORK_GUARD, forked_error
from raftalloc.client.rpc.loop_thread import STOP_TIMEOUT_S
from raftalloc.errors import InvalidRequest
from raftalloc.manager.backend import (
    ClusterBackend,
    EmbeddedBackend,
    Target,
    lacks_cluster,
    open_backend,
)
from raftalloc.manager.setup_guard import allowing_setup

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.agent.node import NodeAgent
    from raftalloc.client.client import Client


class Connection:
    """Construction and `close` block."""

    def __init__(self, target: Target, timeout: float) -> None:
        self._timeout = timeout
        self._is_private = target.data_dir is not None
        self._backend = open_backend(target)
        self._sessions: dict[asyncio.AbstractEventLoop, Session] = {}
        self._closings: dict[asyncio.AbstractEventLoop, asyncio.Task[None] | None] = {}
        """The tasks in which `wind_down` closes sessions; None until the loop has started one."""
        self.lacks_cluster = self.cluster is None and lacks_cluster(target)
        """Whether the replica is embedded only because no cluster was found."""
        self._agent: NodeAgent | None = None
        self._agent_lock = asyncio.Lock()
        self.thread = self._backend.thread
        try:
            self.background = self.thread.block_on(self._open_background())
        except BaseException:
            self._backend.close()
            raise

    @property
    def cluster(self) -> Target | None:
        """The cluster's endpoints and credentials, or None for an embedded replica."""
        return self._backend.cluster if isinstance(self._backend, ClusterBackend) else None

    def session(self) -> Session:
        """Return the running loop's session. Outside a loop, return the latest one."""
        if self.thread.is_current:
            return self.background
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            self._drop_closed_loops()
            return [self.background, *self._sessions.values()][-1]
        if loop not in self._sessions:
            self._drop_closed_loops()
            client = self._create_client()
            client.allocator._own_releases = self.background.client.allocator._own_releases
            rollbacks = self.background.rollbacks
            self._sessions[loop] = Session(client, timeout=self._timeout, rollbacks=rollbacks)
        return self._sessions[loop]

    def refresh_limiters(self, name: str) -> None:
        for session in (self.background, *self._sessions.values()):
            session.limiters.refresh(name)

    async def flush_limiters(self) -> None:
        """Report the limiters' bills, so that a read or a change of budgets comes after them."""
        for session in (self.background, *self._sessions.values()):
            await session.limiters.flush()

    @property
    def tracked_hostname(self) -> str:
        """The host name of the node that resource tracking found, or ""."""
        agent = self._agent
        return agent.hostname if agent else ""

    async def start_agent(self, node_id: str, attributes: Mapping[str, str] | None) -> str:
        """Start the node agent unless it is running. Run this on `thread`."""
        from raftalloc.agent.node import NodeAgent
        from raftalloc.agent.utilization import UtilizationMeter

        async with self._agent_lock:
            if self._agent is None:
                agent = NodeAgent(
                    self.background.client,
                    node_id=node_id,
                    attributes=attributes,
                    sample_utilization=UtilizationMeter().sample,
                    source=fleet_pb2.NodeMerge.SOURCE_PROGRAM,
                )
                is_unchanged = (
                    not (node_id or attributes) and await self._found_cluster_has_machine()
                )
                with allowing_setup() if is_unchanged else nullcontext():
                    await self._offer_machine(agent)
                self._agent = agent
            return self._agent.node_id

    async def stop_agent(self) -> None:
        """Stop the node agent. Run this on `thread`."""
        agent = self._agent
        self._agent = None
        if agent is not None:
            await agent.stop()

    async def aclose(self) -> None:
        """Close the running loop's session, and then everything else."""
        loop = asyncio.get_running_loop()
        try:
            if session := self._sessions.pop(loop, None):
                await session.aclose()
        finally:
            await asyncio.shield(loop.run_in_executor(None, self.close))

    def close(self) -> None:
        try:
            self.thread.block_on(self.stop_agent())
            self.thread.block_on(self._close_background())
        finally:
            self._backend.close()

    def wind_down(self) -> bool:
        """Free what a dropped manager no longer needs, and return whether `close_dropped` may follow.

        Run this on `thread`.
        """
        sessions = self._sessions.copy()
        self.background.limiters.forget_recent()
        if self._agent or any(each.has_work for each in (*sessions.values(), self.background)):
            return False
        if self.cluster is None:
            return True
        for loop in sessions.keys() - self._closings.keys():
            self._closings[loop] = None
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(self._start_closing, sessions[loop])
        return all(
            loop.is_closed() or (task and task.done()) for loop, task in self._closings.items()
        )

    def close_dropped(self) -> None:
        """Close after `wind_down`. An embedded replica stays open."""
        self.background.is_dropped = True
        if isinstance(self._backend, EmbeddedBackend):
            self._backend.keep_open()
        else:
            FORK_GUARD.require_shutdown()
        try:
            self.thread.block_on(self._disconnect_closed_loops())
        finally:
            self.close()

    def prepare_for_fork(self) -> None:
        """Close the channels of an idle connection, so that the child can open its own."""
        if self.cluster is None or self.thread.is_current or FORK_GUARD.is_grpc_shared:
            return
        has_other_loop = not all(loop.is_closed() for loop in self._sessions.copy())
        if has_other_loop or self._agent or self.background.has_work:
            return
        FORK_GUARD.require_shutdown()
        # Another thread may have closed the connection, or the program may be blocking its loop.
        with suppress(InvalidRequest, TimeoutError):
            self.thread.start(self._disconnect()).result(STOP_TIMEOUT_S)

    def disown(self) -> None:
        """In a forked child, refuse calls, which would reuse the parent's idempotency sessions."""

        def refuse(_method: str) -> None:
            raise forked_error()

        for session in (self.background, *self._sessions.values()):
            observe_calls(session.client, refuse)

    async def _disconnect(self) -> None:
        await self._disconnect_closed_loops()
        await self.background.monitor.stop_lingering()
        await disconnect_if_idle(self.background.client)

    def _start_closing(self, session: Session) -> None:
        """Close a session's channels on its loop. `close` frees its idempotency sessions."""
        task = asyncio.create_task(session.client._router.close(), name="close-dropped-client")
        self._closings[task.get_loop()] = task

    async def _disconnect_closed_loops(self) -> None:
        for loop, session in self._sessions.copy().items():
            if loop.is_closed():
                with suppress(RuntimeError):  # The loop was closed with tasks still running.
                    await session.client._router.close()

    def _create_client(self) -> Client:
        if isinstance(self._backend, EmbeddedBackend):
            return self._backend.create_client(
                self._timeout, lacks_cluster=self.lacks_cluster, is_private=self._is_private
            )
        return self._backend.create_client(self._timeout)

    async def _found_cluster_has_machine(self) -> bool:
        from raftalloc.agent.offer import is_offered_by

        if self.cluster is None or not self.cluster.found_in:
            return False
        return await is_offered_by(self.background.client)

    async def _offer_machine(self, agent: NodeAgent) -> None:
        from raftalloc.agent.offer import offering

        if isinstance(self._backend, ClusterBackend):
            async with offering(self.background.client):
                await agent.start()
        else:
            if not self._is_private:
                await self._backend.claim_machine()
            await agent.start()

    async def _open_background(self) -> Session:
        if isinstance(self._backend, EmbeddedBackend) and not self._is_private:
            from raftalloc.agent.offer import is_offered_by

            # A node from an earlier run can be granted before the program starts tracking.
            async with self._create_client() as client:
                if await is_offered_by(client):
                    await self._backend.claim_machine()
                elif [node async for node in client.fleet.list_all_nodes() if node.devices]:
                    await self._backend.claim.take_for_gpus()
        client = self._create_client()
        return Session(client, timeout=self._timeout, thread=self.thread)

    async def _close_background(self) -> None:
        """Close the background session, and free the idempotency sessions of the other loops."""
        clients = [session.client for session in list(self._sessions.values())]
        for client in clients:
            client._caller.outages.is_client_closed = True  # Its requests stop trying to join.
        try:
            await close_sessions(clients, through=self.background.client)
        finally:
            await self.background.aclose()

    def _drop_closed_loops(self) -> None:
        for loop in list(self._sessions):
            if loop.is_closed() and (session := self._sessions.pop(loop, None)):
                self.thread.start(close_sessions([session.client], through=self.background.client))
