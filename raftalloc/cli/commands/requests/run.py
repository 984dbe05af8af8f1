"""`raftalloc run`: hold resources on this machine while a command runs."""

import asyncio
import copy
import errno
import os
import shutil
import signal
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.agent.devices import card_numbers, cuda_visible_devices
from raftalloc.agent.machine import discover
from raftalloc.agent.threads import in_daemon_thread
from raftalloc.api.gpu_cards import INDICES_ATTRIBUTE
from raftalloc.api.machine_identity import HOSTNAME, shares_hardware
from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.commands.requests.payer import check_payer
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.default_agent import DEFAULT_AGENT, use_own_agent
from raftalloc.cli.job.labels import add_job_labels
from raftalloc.cli.job.locale import restore_locale
from raftalloc.cli.job.process import EXIT_SIGNALS, SIGNAL_EXIT_BASE, Job
from raftalloc.cli.job.supervisor import Supervisor, notify
from raftalloc.cli.job.use_meter import UseMeter
from raftalloc.cli.request_options import OnPreempt, RequestOptions, build_request
from raftalloc.client.handles.environment import (
    AGENT_ID,
    AGENT_TYPE,
    DEVICES,
    GPU_INDICES,
    WORKFLOW_ID,
    build_environment,
    inherited,
)
from raftalloc.client.handles.lost_grants import for_other_processes
from raftalloc.client.handles.nesting import ENCLOSING_ID, enclosing_tokens
from raftalloc.client.handles.pinning import (
    check_host_size,
    pin,
    possible_node_kinds,
    unknown_host,
)
from raftalloc.client.handles.session import DEFAULT_LEASE_TTL_S, Session
from raftalloc.client.handles.variables import supplier_variables
from raftalloc.client.handles.waiting.deadline import WaitDeadline
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.resources.custom_kinds import has_open_scope
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.values.text import quote

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftalloc.api.gpu_cards import GpuCard
    from raftalloc.client.client import Client
    from raftalloc.client.handles.allocation import Allocation

PREEMPTED: Final = os.EX_TEMPFAIL
TERMINATED: Final = os.EX_UNAVAILABLE
DURATION_ENDED: Final = 124  # As for timeout(1).
NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127
_WAIT_NOTICE_S: Final = 1.0
_OTHER_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH, signal.SIGTSTP)
_EXAMPLE: Final = "for example: raftalloc run cpu=2 -- python train.py"


def _explicit_agent(context: typer.Context, value: str) -> str:
    """Return "" unless `--agent` was given, so that a nested job can inherit its agent."""
    source = context.get_parameter_source("agent")
    return "" if source is None or source.name == "DEFAULT" else value


@dataclass(frozen=True, slots=True)
class JobRequestOptions(RequestOptions):
    """The request options, with those hidden that one command cannot use."""

    agent: Annotated[
        str,
        typer.Option(
            "--agent",
            "-a",
            help=f"ID of the requesting agent. Default: that of the enclosing job, or {DEFAULT_AGENT}.",
            rich_help_panel="Request",
            show_default=False,
            callback=_explicit_agent,
        ),
    ] = DEFAULT_AGENT
    count: Annotated[int, typer.Option(min=1, hidden=True)] = 1
    gang: Annotated[bool, typer.Option("--gang", hidden=True)] = False
    on_preempt: Annotated[OnPreempt, typer.Option(hidden=True)] = OnPreempt.END


@dataclass(frozen=True, slots=True)
class JobOptions:
    """Option group that describes how the command is run."""

    enforce: Annotated[
        bool,
        typer.Option(
            "--enforce", help="Kill the command if it exceeds its memory or its share of a GPU."
        ),
    ] = False
    survive_outage: Annotated[
        bool,
        typer.Option(
            "--survive-outage",
            help="Keep the command running while the lease cannot be renewed, until the cluster confirms "
            "its end. If only this machine is cut off, its resources may be granted again meanwhile.",
        ),
    ] = False
    notice: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Send SIGTERM this long before the end of --duration or of the named --reservation.",
        ),
    ] = None
    preempted_exit_code: Annotated[
        int,
        typer.Option(
            min=0,
            max=255,
            metavar="CODE",
            help="Exit with this code if the job is preempted or otherwise loses its resources early. "
            "A termination or an idle timeout always gives 69.",
        ),
    ] = PREEMPTED
    hostname: Annotated[
        str,
        typer.Option(help="Host name of this machine's node, if it differs, as in a container."),
    ] = ""


@cluster_command
def run(
    connection: Connection,
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="KIND=AMOUNT... -- COMMAND",
            help="Resources to hold, then the command, such as `cpu=2 gpu=1 -- python train.py`.",
        ),
    ],
    options: JobRequestOptions,
    job: JobOptions,
) -> None:
    """Run a command while holding resources on this machine.

    Sets CUDA_VISIBLE_DEVICES, RAFTALLOC_GRANTED_CPU and so on, and thread counts
    such as OMP_NUM_THREADS. Renews the lease (default 30s) and forwards signals.
    The command and its descendants get SIGTERM on preemption or near the end of
    --duration, and SIGKILL just before the allocation ends. The workers of a
    PyTorch DataLoader and of Celery get SIGTERM only when their program has
    exited. The job's use is reported for `raftalloc analyze efficiency`, and
    overuse gives a warning.

    Exits with 75 if the job was preempted or lost its resources, and may be run
    again. Exits with 69 if an operator or the GPU idle timeout ended it, and with
    124 if its duration stopped it. Otherwise exits with the command's exit code,
    128+N if signal N ended it, 126 if it cannot be run, and 127 if it is not found.

    Examples:
      # Wait up to 10 minutes for two cores and 4 GB of memory
      raftalloc run cpu=2 memory=4 --wait 10m -- python train.py
      # Run on an A100, for at most 8 hours
      raftalloc run gpu=1 --gpu-model A100 --duration 8h -- python train.py
      # Charge the quota research, and go ahead of ordinary work
      raftalloc run cpu=1 --type research --priority high -- python report.py
    """
    if "--" not in words:  # The command's options would have been taken for those of `run`.
        raise InvalidRequest("COMMAND", "must follow --", _EXAMPLE)
    resources = words[: words.index("--")]
    command = words[words.index("--") + 1 :]
    if not (resources and command):
        raise InvalidRequest("COMMAND" if resources else "KIND=AMOUNT", "is missing", _EXAMPLE)
    if options.count > 1:
        raise InvalidRequest("count", "must be 1 for one command", "request larger amounts instead")
    if options.on_preempt is OnPreempt.REQUEUE:
        raise InvalidRequest("on_preempt", "cannot restart a command", "run it again with --wait")
    request = build_request(resources, _with_defaults(options))
    add_job_labels(request, command)
    notice_ms = arguments.parse_duration(job.notice, field="notice")
    if 0 < request.duration_ms <= notice_ms:
        raise InvalidRequest("notice", "would stop the command at once", "use less than --duration")
    if job.enforce and not _has_memory_limit(request):
        problem = "needs an amount of memory, or a share of a GPU"
        raise InvalidRequest("enforce", problem, "for example, add memory=4Gi")
    if shutil.which(command[0]) is None:  # Fail before waiting in the queue.
        exists = os.sep in command[0] and Path(command[0]).exists()
        raise _start_failure(connection, command[0], errno.EACCES if exists else errno.ENOENT)
    runner = _Runner(connection, request, command, job, notice_ms / 1000, options.agent_type)
    exit_code = connection.call(runner.run)
    runner.pass_on_interrupt()
    raise typer.Exit(exit_code)


def _has_memory_limit(request: allocator_pb2.AllocateRequest) -> bool:
    is_share = request.gpu_memory_mib or 0 < request.resources.get(GPU, 0) < DEVICE_UNITS
    return bool(is_share) or "memory" in request.resources


def _with_defaults(options: JobRequestOptions) -> JobRequestOptions:
    """Add the lease, and inside another job, its agent, quota and workflow."""
    return replace(
        options,
        lease=options.lease or f"{DEFAULT_LEASE_TTL_S}s",
        agent=options.agent or inherited(AGENT_ID) or DEFAULT_AGENT,
        agent_type=options.agent_type or ("" if options.agent else inherited(AGENT_TYPE)),
        workflow=options.workflow or inherited(WORKFLOW_ID),
    )


@dataclass(frozen=True, slots=True)
class _Grant:
    """An allocation, ready for its job.

    Attributes:
        devices: The value of `CUDA_VISIBLE_DEVICES`.
        card_numbers: The numbers that nvidia-smi shows here for those cards.
        suppliers: The variables that name its suppliers.
    """

    allocation: Allocation
    supervisor: Supervisor
    devices: str
    card_numbers: str
    suppliers: dict[str, str]


class _Runner:
    """Acquires, runs the command, and releases."""

    def __init__(
        self,
        connection: Connection,
        request: allocator_pb2.AllocateRequest,
        command: list[str],
        options: JobOptions,
        notice_s: float,
        named_type: str,
    ) -> None:
        self._named_type = named_type
        self._connection = connection
        self._request = request
        self._command = command
        self._options = options
        self._notice_s = notice_s
        self._hostname = options.hostname or os.uname().nodename
        self._job: Job | None = None
        self._early_signal = 0
        self._ends_by_sigint = False
        self._host_offers_gpus = False

    async def run(self, client: Client) -> int:
        session = Session(client, timeout=self._connection.timeout, urgent=True)
        async with aclosing(session):
            self._acquiring = asyncio.create_task(self._acquire(session))
            self._handle_signals(EXIT_SIGNALS)
            await asyncio.wait([self._acquiring], timeout=_WAIT_NOTICE_S)
            if self._request.wait_ms and not self._acquiring.done():
                notify("waiting for resources; see `raftalloc queue list`")
            await asyncio.wait([self._acquiring])
            if self._early_signal:
                self._ends_by_sigint = self._early_signal == signal.SIGINT
                return SIGNAL_EXIT_BASE + self._early_signal
            return await self._run_job(self._acquiring.result())

    def pass_on_interrupt(self) -> None:
        """End by SIGINT unless the command handled it. A shell script goes on after a plain exit code."""
        if self._ends_by_sigint:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGINT)

    async def _run_job(self, grant: _Grant) -> int:
        allocation, supervisor = grant.allocation, grant.supervisor
        # The quota may have set the duration.
        if allocation.ends_at and allocation.granted_at and not allocation.end_imposed:
            seconds = (allocation.ends_at - allocation.granted_at).total_seconds()
            if seconds <= self._notice_s and not self._request.duration_ms:
                problem = f"would stop the command at once, because it may run for {seconds:g} s"
                raise InvalidRequest("notice", problem, "use less, or give a longer --duration")
        self._handle_signals(_OTHER_SIGNALS)
        restore_locale()
        environment = build_environment(allocation._message, allocation.gpus, grant.suppliers)
        if grant.devices:
            # Only this machine can name the cards of a node that was registered by hand.
            environment[DEVICES] = grant.devices
            environment[GPU_INDICES] = grant.card_numbers
            _warn_of_mixed_models(allocation.gpus)
        try:
            job = self._job = Job(self._command, environment, supervisor.seconds_covered())
        except OSError as error:
            raise _start_failure(self._connection, self._command[0], error.errno or 0) from error
        meter = UseMeter(job, allocation, enforce=self._options.enforce)
        watchers = [asyncio.create_task(meter.watch())]
        if grant.devices:
            watchers.append(
                asyncio.create_task(meter.watch_gpu_use(grant.devices, grant.card_numbers))
            )
        if len(allocation.gpus) == 1 and grant.devices:
            watchers.append(
                asyncio.create_task(meter.watch_share(grant.devices, grant.card_numbers))
            )
        if self._host_offers_gpus:
            watchers.append(asyncio.create_task(meter.watch_cards(environment[DEVICES])))
        try:
            await supervisor.run(job)
        finally:
            for watcher in watchers:
                watcher.cancel()
            job.close()
        await meter.finish()
        assert job.exit_code is not None
        self._ends_by_sigint = job.has_unhandled_sigint
        if supervisor.stopped_by is None:
            return job.exit_code
        # Python also ends by SIGINT if its SIGTERM handler raises KeyboardInterrupt.
        self._ends_by_sigint &= job.was_sent_sigint
        if not supervisor.stopped_by.is_early:
            return DURATION_ENDED
        if await supervisor.was_terminated():
            return TERMINATED
        return self._options.preempted_exit_code

    async def _acquire(self, session: Session) -> _Grant:
        deadline = WaitDeadline.of(session.client, self._request)
        nodes = await deadline.read(
            lambda: _pin_to_host(session.client, self._request, self._hostname)
        )
        try:
            await deadline.read(
                lambda: use_own_agent(self._connection, session.client, self._request)
            )
            with for_other_processes():
                allocation = await _acquire_unless_deadlocked(session, self._request, deadline)
        except Rejected as error:
            check_host_size(self._request, error)
            raise
        self._host_offers_gpus = any(node.devices for node in nodes.values())
        supervisor = Supervisor(
            session.client,
            allocation,
            lease_s=self._request.lease_ttl_ms / 1000,
            notice_s=self._notice_s,
            survives_outage=self._options.survive_outage,
        )
        devices = numbers = ""
        if allocation.node_id:
            if allocation.node_id not in nodes:  # It was registered during the wait.
                raise unknown_host(self._hostname)
            node = nodes[allocation.node_id]
            unnamed_count = 0 if INDICES_ATTRIBUTE in node.attributes else len(node.devices)
            if cards := allocation.gpus:
                devices = await in_daemon_thread(
                    partial(cuda_visible_devices, cards, unnamed_count)
                )
                numbers = await in_daemon_thread(partial(card_numbers, cards, devices))
        suppliers = await deadline.read(
            lambda: supplier_variables(session.client, allocation._message)
        )
        for warning in await check_payer(session.client, self._request, self._named_type):
            notify(f"warning: {warning}")
        return _Grant(allocation, supervisor, devices, numbers, suppliers)

    def _handle_signals(self, signals: tuple[signal.Signals, ...]) -> None:
        for signum in signals:
            if signal.getsignal(signum) is not signal.SIG_IGN:  # Respect nohup.
                asyncio.get_running_loop().add_signal_handler(signum, self._on_signal, signum)

    def _on_signal(self, signum: int) -> None:
        if self._job is not None:
            self._job.send(signum)
        elif not self._early_signal:
            self._early_signal = signum
            self._acquiring.cancel()


def _warn_of_mixed_models(cards: Iterable[GpuCard]) -> None:
    models = sorted({card.model for card in cards})
    if len(models) > 1:
        names = " and ".join(map(quote, models))
        notify(
            f"warning: the job has GPUs of different models, {names}; choose one with --gpu-model"
        )


async def _pin_to_host(
    client: Client, request: allocator_pb2.AllocateRequest, hostname: str
) -> dict[str, fleet_pb2.Node]:
    """Constrain the request to this machine, and return its nodes by ID."""
    if not await _uses_node(client, request):
        return {}
    nodes = {
        node.node_id: node async for node in client.fleet.list_all_nodes() if not node.provider
    }
    hosts = [node.attributes for node in nodes.values() if HOSTNAME in node.attributes]
    if hostname == os.uname().nodename and all(each[HOSTNAME] != hostname for each in hosts):
        hostname = await _find_former_name(hosts) or hostname
    if local := {
        name: node for name, node in nodes.items() if node.attributes.get(HOSTNAME) == hostname
    }:
        pin(request, HOSTNAME, hostname)
        return local
    if list(nodes) == [hostname]:  # Constraints match only attributes, but a sole node needs none.
        return nodes
    raise unknown_host(hostname)


async def _uses_node(client: Client, request: allocator_pb2.AllocateRequest) -> bool:
    """Return whether a request needs a node, asking the cluster if that depends on custom kinds."""
    kinds = possible_node_kinds(request)
    if kinds and all(map(has_open_scope, kinds)):
        providers = fleet_pb2.ListNodesRequest(providers_only=True)
        async for provider in client.fleet.list_all_nodes(providers):
            kinds -= set(provider.capacity)
    return bool(kinds)


async def _find_former_name(hosts: Iterable[Mapping[str, str]]) -> str:
    """Return the host name under which this machine was registered before a rename, or ""."""
    machine = (await in_daemon_thread(discover)).attributes
    return next((each[HOSTNAME] for each in hosts if shares_hardware(machine, each)), "")


async def _acquire_unless_deadlocked(
    session: Session, request: allocator_pb2.AllocateRequest, deadline: WaitDeadline
) -> Allocation:
    """Never queue for resources of an enclosing job, which cannot end before this one."""
    if request.wait_ms and enclosing_tokens():
        immediate = copy.copy(request)
        immediate.wait_ms = 0
        try:
            return await session.acquire(immediate, deadline=deadline)
        except Rejected as error:
            if ENCLOSING_ID in error.numbers:
                raise
    return await session.acquire(request, deadline=deadline)


def _start_failure(connection: Connection, program: str, code: int) -> typer.Exit:
    is_missing = code == errno.ENOENT
    problem = "command not found" if is_missing else os.strerror(code)
    output.show_error(InvalidRequest(program, problem), as_json=connection.as_json)
    return typer.Exit(NOT_FOUND if is_missing else NOT_EXECUTABLE)
