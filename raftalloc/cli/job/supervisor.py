"""Keep a job within the life of its allocation."""

import asyncio
import math
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import typer

from raftalloc.agent import host
from raftalloc.cli.job.grant_end import KILL_DELAY_S, End, GrantEnds
from raftalloc.client.handles.end_reasons import is_terminated
from raftalloc.client.handles.known_end import LEASE_UNCONFIRMED
from raftalloc.client.handles.replacements import look_up
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.cli.job.process import Job
    from raftalloc.client.client import Client
    from raftalloc.client.handles.allocation import Allocation

LEFTOVER_GRACE_S: Final = 10.0
"""How long processes may outlive the command that started them, and then how long they may outlive SIGTERM."""
_LEFTOVER_NOTICE_S: Final = 2.0
_NAMES_MAX: Final = 5
_POLL_S: Final = 0.05
_IDLE_POLL_S: Final = 0.5
_MOVE_POLL_S: Final = 0.5
_LOOKUP_S: Final = 5.0


class Supervisor:
    """Create it at the grant.

    Attributes:
        stopped_by: The end for which the job was stopped, or None if it ended otherwise.
    """

    def __init__(
        self,
        client: Client,
        allocation: Allocation,
        *,
        lease_s: float,
        notice_s: float,
        survives_outage: bool,
    ) -> None:
        self._client = client
        self._allocation = allocation
        allocation._logs_loss = False  # The supervisor reports it.
        self._lease_s = lease_s
        self._survives_outage = survives_outage
        self._is_in_outage = False
        self._original_id = allocation.id
        self._ends = GrantEnds(
            allocation, lease_s=lease_s, notice_s=notice_s, survives_outage=survives_outage
        )
        self._has_moved_away = self._has_seen_termination = False
        self._granted_at = loop_time()
        self._changed = asyncio.Event()
        self.stopped_by: End | None = None

    async def run(self, job: Job) -> None:
        """Return when no process of the job is left."""
        watchers = (
            asyncio.create_task(self._wait_moved_away()),
            asyncio.create_task(self._ends.watch_for_extension()),
        )
        loop = asyncio.get_running_loop()
        loop.add_reader(job.reports, self._changed.set)
        self._allocation._listeners.append(self._changed.set)
        try:
            await self._supervise(job)
        finally:
            self._allocation._listeners.remove(self._changed.set)
            loop.remove_reader(job.reports)
            for watcher in watchers:
                watcher.cancel()
            await asyncio.gather(*watchers, return_exceptions=True)
        if job.has_timed_out and not self.stopped_by:
            end = self._ends.earliest()
            self.stopped_by = end if loop_time() >= end.kill_at else End()
            notify(
                f"allocation {self._original_id} expired while raftalloc was suspended; "
                "the command was killed"
            )

    async def was_terminated(self) -> bool:
        """Return whether an operator or an idle timeout has ended the allocation, or given it notice."""
        if self._has_seen_termination or self._knows_termination():
            return True
        if getattr(self._allocation.lost, "code", "") == LEASE_UNCONFIRMED:
            return False  # The cluster does not answer.
        # The handle learns nothing of a termination that keeps the deadline of an earlier notice.
        # Without a grace period, it reports an idle timeout as any other preemption.
        with suppress(RaftallocError, TimeoutError):
            async with asyncio.timeout(_LOOKUP_S):
                return is_terminated(await look_up(self._client, self._allocation.id))
        return False

    def _knows_termination(self) -> bool:
        code = getattr(self._allocation.lost, "code", "")
        return code == "TERMINATED" or is_terminated(self._allocation._message)

    def seconds_covered(self) -> float:
        """Return how long the job may go on if this process is suspended now."""
        seconds = self._ends.earliest().kill_at - loop_time()
        if self._survives_outage and self._lease_s:
            seconds = min(seconds, self._lease_s)
        return max(0.0, seconds)

    async def _supervise(self, job: Job) -> None:
        cause: End | None = None
        has_explained_wait = False
        kill_from = exited_at = math.inf
        while job.poll():
            job.set_timeout(self.seconds_covered())
            self._report_outage()
            # A later reply may lack the reason, as one from a replica that has restarted.
            self._has_seen_termination |= self._knows_termination()
            now = loop_time()
            end = self._find_due_end()
            if end and not cause:
                cause, kill_from = end, now + KILL_DELAY_S
                self._stop(job, end)
            elif job.exit_code is not None and kill_from == math.inf:
                exited_at = min(exited_at, now)
                if job.is_interrupted or now >= exited_at + LEFTOVER_GRACE_S:
                    kill_from = now + LEFTOVER_GRACE_S
                    _stop_leftovers(job)
                elif now >= exited_at + _LEFTOVER_NOTICE_S and not has_explained_wait:
                    has_explained_wait = True
                    _explain_wait(job)
            is_leftover = job.exit_code is not None and not end
            is_unwanted = is_leftover or self._loss or self._has_moved_away
            if now >= self._ends.earliest().kill_at or (is_unwanted and now >= kill_from):
                if job.exit_code is None:
                    self.stopped_by = cause
                job.send(signal.SIGKILL)
            await self._wait_for_change(self._poll_interval(job))
        if job.has_timed_out:
            self.stopped_by = cause

    def _poll_interval(self, job: Job) -> float:
        if job.needs_frequent_polls:
            return _POLL_S
        ends = self._ends.earliest(), self._ends.of_duration()
        until_signal_s = min(end.terminate_at for end in ends) - loop_time()
        # Each poll renews the reaper's timeout, which can be as short as the lease.
        covered_s = self.seconds_covered()
        # A new command may be about to ignore the terminal's signals.
        age_s = loop_time() - self._granted_at
        idle_s = min(_IDLE_POLL_S, until_signal_s, covered_s / 4, age_s / 8)
        return max(_POLL_S, idle_s)

    async def _wait_for_change(self, seconds: float) -> None:
        """Wait for news of the job or the allocation, for at most that long."""
        self._changed.clear()
        timer = asyncio.get_running_loop().call_later(seconds, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            timer.cancel()

    def _stop(self, job: Job, end: End) -> None:
        # A command that has exited keeps its exit code, whatever it has left behind.
        # So does one that its caller has told to stop, unless it has to be killed.
        if job.exit_code is None and not job.was_sent_sigterm:
            self.stopped_by = end
        job.terminate()
        notify(f"{end.reason}; stopping the command")
        if end.is_outage:
            minutes = max(5, math.ceil(2 * self._lease_s / 60))
            notify(f"to outlast a longer outage, use a longer lease, such as --lease {minutes}m")

    @property
    def _is_riding_out(self) -> bool:
        """Whether the lease is unconfirmed, and the job goes on nevertheless."""
        code = getattr(self._allocation.lost, "code", "")
        return self._survives_outage and code == LEASE_UNCONFIRMED

    @property
    def _loss(self) -> RaftallocError | None:
        return None if self._is_riding_out else self._allocation.lost

    def _report_outage(self) -> None:
        if self._is_riding_out and not (self._is_in_outage or self._find_due_end()):
            notify("the command continues until the cluster confirms the end of its allocation")
        elif self._is_in_outage and not self._allocation.lost:
            notify("the lease has been renewed")
        self._is_in_outage = self._is_riding_out

    def _find_due_end(self) -> End | None:
        """Return the end for which the job must stop now. A known one needs no confirmation."""
        allocation = self._allocation
        name = f"allocation {self._original_id}"
        code = getattr(self._loss, "code", "")
        if self._loss and code != LEASE_UNCONFIRMED:
            return End(str(self._loss), is_early=code != "DURATION_ENDED")
        if allocation.id != self._original_id:
            return End(f"{name} is being migrated off this machine")
        if allocation.preempt_at:
            notice = f"{name} will be preempted at {allocation.preempt_at:%H:%M:%S} UTC"
            return End(": ".join(filter(None, (notice, allocation.preempt_reason))))
        for end in self._ends.earliest(), self._ends.of_duration():
            if loop_time() >= end.terminate_at:
                return end
        return End(str(self._loss), is_outage=True) if self._loss else None

    async def _wait_moved_away(self) -> None:
        """Return when a migration has ended the original. Waiting also speeds up other notices."""
        move = await self._allocation.wait_moved()
        self._ends.move_deadline = move.deadline
        while True:
            with suppress(RaftallocError):
                if await self._client.allocator.get_many([move.old_id]) == [None]:
                    self._has_moved_away = self._allocation.id != self._original_id
                    return
            await asyncio.sleep(_MOVE_POLL_S)


def _explain_wait(job: Job) -> None:
    if names := _name_processes(job):
        notify(f"the command has exited; waiting up to {LEFTOVER_GRACE_S:g} s for {names}")


def _stop_leftovers(job: Job) -> None:
    """Stop the processes that outlive the command, and name them unless the caller asked for the stop."""
    names = "" if job.is_interrupted else _name_processes(job)
    job.terminate()
    if names:
        notify(
            f"warning: stopping {names}, still running {LEFTOVER_GRACE_S:g} s "
            "after the command exited; the command must wait for any work that has to finish"
        )


def _name_processes(job: Job) -> str:
    pids = job.process_ids()
    names = ", ".join(f"{host.process_name(pid)!r} ({pid})" for pid in pids[:_NAMES_MAX])
    return f"{names} and {len(pids) - _NAMES_MAX} more" if len(pids) > _NAMES_MAX else names


def notify(text: str) -> None:
    with suppress(OSError):  # A closed terminal must not end the job.
        typer.echo(f"raftalloc: {text}", err=True)
