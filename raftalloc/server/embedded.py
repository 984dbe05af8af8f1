"""Run a durable single-replica cluster in this process, without sockets.

Example:
    replica = await open_embedded("./raftalloc-data/local")
    client = Client(transport=replica.transport)
    ...
    await replica.close()
"""

import logging
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from google.protobuf.message import Message

from raftalloc.api.unparsed import as_type
from raftalloc.client.client import Client
from raftalloc.client.model.setup import ConfigChange
from raftalloc.config import Config, embedded_config
from raftalloc.config.options import SECTIONS
from raftalloc.errors import ConfigError, OutcomeUnknown, RaftallocError, ReplicaFailed
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.memory import drop_tracebacks
from raftalloc.runtime.system import SystemClock
from raftalloc.server.rpc import Call
from raftalloc.server.setup.plan import Plan
from raftalloc.server.setup.quotas import quota_defaults
from raftalloc.server.wiring.bootstrap import initial_commands
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.jit_warmup import KERNEL_LOADER
from raftalloc.server.wiring.replica import open_replica
from raftalloc.storage.directory import IDENTITY
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

    from raftalloc.runtime.ports import Clock
    from raftalloc.server.rpc import Rpc
    from raftalloc.server.transport.dispatch import Dispatcher
    from raftalloc.server.wiring.replica import RunningReplica


REPLICA_ID: Final = "local"
log = get_logger(__name__)
_settings_log = logging.getLogger("raftalloc.server.setup")


class EmbeddedReplica:
    """An in-process replica, bound to the event loop that called `open_embedded`."""

    def __init__(self, replica: RunningReplica, config: Config) -> None:
        self._config = config
        self._replica = replica
        self.transport = LocalTransport(replica.dispatcher)

    @property
    def failure(self) -> BaseException | None:
        """The fatal error, if any. Once it is set, calls raise ReplicaFailed."""
        return self._replica.failure

    async def apply(self, config: Config) -> None:
        """Apply a file's settings. Raises ConfigError if it changes what is read only at start-up."""
        if _startup_options(config) != _startup_options(self._config):
            raise ConfigError(
                f"{config.path}: changes options of a replica that is open in this process; "
                "close the earlier manager first"
            )
        plan = Plan(config)
        async with Client(transport=self.transport) as client:
            await plan.compare(client)
            await plan.check_budgets(client)
            # A reservation must not stop the start: its nodes may be discovered only afterwards.
            rejections = await plan.apply(client, _log_change)
        for warning in (*plan.notes, *rejections):
            _settings_log.warning("%s", warning)

    async def close(self) -> None:
        """Flush pending writes and unlock the data directory. Idempotent."""
        self._replica.end_streams()
        await self._replica.close()


async def open_embedded(
    data_dir: str | Path, *, config: Config | None = None, clock: Clock | None = None
) -> EmbeddedReplica:
    """Open or create an embedded replica and recover its state.

    Args:
        data_dir: The replica's data directory.
        config: A configuration without replicas. Its settings are applied on every start.
        clock: The time source. Defaults to the system clock.

    Returns:
        A replica that is ready for requests. The caller must close it.

    Raises:
        DataDirectoryError: The directory is in use, corrupt or not this replica's.
        ConfigError: The configuration or a `RAFTALLOC_*` variable is invalid.
    """
    config = config or embedded_config(data_dir)
    directory = str(Path.cwd() / data_dir)
    config = replace(
        config, storage=replace(config.storage, data_dir=directory, event_store="inline")
    )
    initial = _initial_config(config)
    initial_commands(initial)  # Fail before the data directory is created.
    clock = clock or SystemClock()
    replica = await open_replica(
        initial,
        REPLICA_ID,
        ports=system_ports(clock=clock, net=LocalNetwork(clock)),
        directory=config.storage.data_dir,
        on_fatal=_log_fatal,
    )
    replica.observe("kernel", KERNEL_LOADER.observe)
    embedded = EmbeddedReplica(replica, config)
    try:
        await replica.wait_until_leader()
        if config.path:
            await embedded.apply(config)
    except BaseException:
        await replica.close()
        raise
    return embedded


class LocalTransport:
    """A client `Transport` that dispatches directly to the in-process replica."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher

    async def unary[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        """Make a unary call and return the response and trailing metadata."""
        rpc = self._dispatcher.rpcs[method]
        call = Call(metadata=dict(metadata), timeout_seconds=timeout)
        try:
            response = await self._dispatcher.unary_local(rpc, request, call)
        except Exception as error:  # noqa: BLE001 - raised again
            _raise_transport_error(rpc, error)
        return as_type(response_type, response), call.trailing

    async def stream[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Response]:
        """Make a server-streaming call."""
        rpc = self._dispatcher.rpcs[method]
        call = Call(metadata=dict(metadata), timeout_seconds=timeout)
        try:
            async with aclosing(self._dispatcher.stream(rpc, request, call)) as responses:
                async for response in responses:
                    assert isinstance(response, response_type), (
                        f"{method} returned {type(response)}"
                    )
                    yield response
        except Exception as error:  # noqa: BLE001 - raised again
            _raise_transport_error(rpc, error)

    async def duplex[Response: Message](
        self,
        method: str,
        requests: AsyncIterator[Message],
        response_type: type[Response],
        *,
        timeout: float | None = None,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> AsyncIterator[Response]:
        """Make a bidirectional streaming call."""
        rpc = self._dispatcher.rpcs[method]
        call = Call(metadata=dict(metadata), timeout_seconds=timeout)
        data = (request.SerializeToString() async for request in requests)
        try:
            async with aclosing(self._dispatcher.duplex(rpc, data, call)) as responses:
                async for response in responses:
                    yield response_type.FromString(response)
        except Exception as error:  # noqa: BLE001 - raised again
            _raise_transport_error(rpc, error)

    async def close(self) -> None:
        """Do nothing: the transport does not own the replica."""


def _startup_options(config: Config) -> tuple[object, ...]:
    sections = (
        getattr(config, name) for name in SECTIONS if name not in ("queue", "storage", "tls")
    )
    storage = replace(config.storage, data_dir="", event_store="")
    return *sections, storage, quota_defaults(config), config.throttling, config.api_rate_limit


def _initial_config(config: Config) -> Config:
    """Leave the set-up to `apply` if there is data, to which the file may refer."""
    if not Path(config.storage.data_dir, IDENTITY).exists():
        return config
    return replace(config, queue_keys=(), quotas=(), setup={})


def _log_change(change: ConfigChange) -> None:
    """Warn if the file overwrites something, which the program may have set on its last run."""
    level = logging.INFO if change.action == "create" else logging.WARNING
    _settings_log.log(level, "applied the configuration file: %s", change)


def _log_fatal(error: BaseException) -> None:
    log.error("the embedded replica has stopped", why=str(error))


def _raise_transport_error(rpc: Rpc, error: Exception) -> NoReturn:
    """Raise any exception as one that a `Transport` may raise."""
    if isinstance(error, ReplicaFailed):
        raise error
    if isinstance(error, RaftallocError):
        try:
            raise drop_tracebacks(error)
        finally:
            del error  # A cycle with the traceback would keep the callers' frames.
    if isinstance(error, TimeoutError):
        raise OutcomeUnknown(f"{rpc.name}: deadline exceeded") from drop_tracebacks(error)
    raise ReplicaFailed(f"{rpc.name}: internal error: {error}") from error
