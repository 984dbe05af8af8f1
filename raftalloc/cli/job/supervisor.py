"""Keep a job within the life of its allocation."""

from __future__ import annotations

import asyncio
import math
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import typer

from raftalloc.agent import host
from raftalloc.client.handles.tracking import LEASE_UNCONFIRMED
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import RaftallocError, Rejected

if TYPE_CHECKING:
    from raftalloc.cli.job.process import Job
    from raftalloc.client.client import Client
    from raftalloc.client.handles.allocation import Allocation

KILL_DELAY_S: Final = 1.0
"""The least time from SIGTERM to SIGKILL when an allocation ends without notice."""
LEFTOVER_GRACE_S: Final = 10.0
"""How long processes may outlive the command that started them, and then how long they may outlive SIGTERM."""
_LEFTOVER_NOTICE_S: Final = 2.0
_NAMES_MAX: Final = 5
_POLL_S: Final = 0.05
_MOVE_POLL_S: Final = 0.5


class Supervisor:
    """Create it at the grant, from which it counts the lease and the duration on the local clock.

    Attributes:
        stopped_because: Why the command was stopped before it exited, or "".
        was_preempted: Whether that was anything but the end of its own duration.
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
        self._notice_s = notice_s
        self._survives_outage = survives_outage
        self._is_in_outage = False
        self._original_id = allocation.id
        self._granted_at = allocation.granted_at
        self._started = self._renewed = loop_time()
        self._expires_at = allocation.expires_at
        self.stopped_because = ""
        self.was_preempted = False

    async def run(self, job: Job) -> None:
        """Return when no process of the job is left."""
        allocation = self._allocation
        moved = asyncio.create_task(self._wait_moved_away())
        has_notice = has_explained_wait = False
        kill_at = exited_at = math.inf
        try:
            while job.poll():
                job.set_timeout(self.seconds_covered())
                self._report_outage()
                notice = self._describe_preemption() or self._describe_end()
                if notice and not has_notice:
                    has_helpers = kill_at == math.inf and bool(job.process_ids())
                    has_notice, kill_at = True, loop_time() + KILL_DELAY_S
                    if job.exit_code is None or has_helpers:
                        self.stopped_because = notice
                        self.was_preempted = bool(self._describe_preemption())
                    job.terminate()
                    notify(f"{notice}; stopping the command")
                    self._advise_on_outage()
                elif job.exit_code is not None and kill_at == math.inf:
                    exited_at = min(exited_at, loop_time())
                    if job.is_interrupted or loop_time() >= exited_at + LEFTOVER_GRACE_S:
                        kill_at = loop_time() + LEFTOVER_GRACE_S
                        _stop_leftovers(job)
                    elif loop_time() >= exited_at + _LEFTOVER_NOTICE_S and not has_explained_wait:
                        has_explained_wait = True
                        _explain_wait(job)
                has_ended = self._loss or (moved.done() and allocation.id != self._original_id)
                is_leftover = job.exit_code is not None and not notice
                if loop_time() >= kill_at and (has_ended or is_leftover):
                    job.send(signal.SIGKILL)
                await asyncio.sleep(_POLL_S)
        finally:
            moved.cancel()
            await asyncio.gather(moved, return_exceptions=True)
        if job.has_timed_out and not self.stopped_because:
            self.stopped_because = (
                f"allocation {self._original_id} expired while raftalloc was suspended"
            )
            self.was_preempted = self._seconds_left() > 0
            notify(f"{self.stopped_because}; the command was killed")

    @property
    def _is_riding_out(self) -> bool:
        """Whether the lease is unconfirmed, and the job goes on nevertheless."""
        code = getattr(self._allocation.lost, "code", "")
        return self._survives_outage and code == LEASE_UNCONFIRMED

    @property
    def _loss(self) -> RaftallocError | None:
        """The end of the allocation. A known end needs no confirmation, even during an outage."""
        lost = self._allocation.lost
        is_unconfirmed = getattr(lost, "code", "") == LEASE_UNCONFIRMED
        # An end that a reservation imposes counts as a preemption, so it keeps the loss.
        awaits_end = self._is_riding_out or (is_unconfirmed and not self._allocation.end_imposed)
        if awaits_end and self._seconds_left() <= 0:
            return Rejected("DURATION_ENDED", f"allocation {self._original_id} has reached its end")
        return None if self._is_riding_out else lost

    def _advise_on_outage(self) -> None:
        if getattr(self._loss, "code", "") == LEASE_UNCONFIRMED:
            minutes = max(5, math.ceil(2 * self._lease_s / 60))
            notify(f"to outlast a longer outage, use a longer lease, such as --lease {minutes}m")

    def _report_outage(self) -> None:
        if self._is_riding_out and not (self._is_in_outage or self._loss):
            notify("the command continues until the cluster confirms the end of its allocation")
        elif self._is_in_outage and not self._allocation.lost:
            notify("the lease has been renewed")
        self._is_in_outage = self._is_riding_out

    def _seconds_left(self) -> float:
        """Return the time until the allocation's known end, which an extension or a reservation can move."""
        if self._is_riding_out and self._allocation.end_imposed and not self._allocation.preempt_at:
            return math.inf  # Such an end needs a notice first, and may be lifted.
        ends_at = self._allocation.ends_at
        if ends_at is None or self._granted_at is None:
            return math.inf
        return (ends_at - self._granted_at).total_seconds() - (loop_time() - self._started)

    def seconds_covered(self) -> float:
        """Return how long the job may go on if this process is suspended now."""
        if self._allocation.expires_at != self._expires_at:
            self._expires_at, self._renewed = self._allocation.expires_at, loop_time()
        renewed = loop_time() if self._survives_outage else self._renewed
        lease_left_s = renewed + (self._lease_s or math.inf) - loop_time()
        return max(KILL_DELAY_S, min(lease_left_s, self._seconds_left()))

    def _describe_preemption(self) -> str:
        """Return why the cluster takes the resources away early, or an empty string."""
        allocation = self._allocation
        name = f"allocation {self._original_id}"
        if lost := self._loss:
            return "" if getattr(lost, "code", "") == "DURATION_ENDED" else str(lost)
        if allocation.id != self._original_id:
            return f"{name} is being migrated off this machine"
        if allocation.preempt_at:
            return f"{name} will be preempted at {allocation.preempt_at:%H:%M:%S} UTC"
        return ""

    def _describe_end(self) -> str:
        allocation = self._allocation
        if lost := self._loss:
            return str(lost)
        # An imposed end may yet be lifted. If it is not, a preemption notice stops the command.
        if self._notice_s and self._seconds_left() <= self._notice_s and not allocation.end_imposed:
            return f"allocation {allocation.id} ends at {allocation.ends_at:%H:%M:%S} UTC"
        return ""

    async def _wait_moved_away(self) -> None:
        """Return when a migration has ended the original. Waiting also speeds up other notices."""
        move = await self._allocation.wait_moved()
        while True:
            with suppress(RaftallocError):
                if await self._client.allocator.get_many([move.old_id]) == [None]:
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
