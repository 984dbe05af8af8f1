"""The exporter's keys in Redis. This is the only module that imports the driver."""

import ast
import re
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import urlsplit

from redis import exceptions
from redis.asyncio import ConnectionPool, Redis

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.export.credentials import check_url, redact
from raftalloc.integrations.export.runner import DestinationUnavailable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

    from redis.asyncio.client import Pipeline

Fields = dict[str, str | int]

_KEY_TYPES: Final = {
    "status": "hash",
    "fresh": "string",
    "fleet": "string",
    "pools": "hash",
    "quotas": "hash",
    "events": "stream",
}
_PERMANENT_ERRORS: Final = (
    exceptions.AuthenticationError,
    exceptions.NoPermissionError,
    exceptions.AskError,
    exceptions.ClusterCrossSlotError,
)
_PERMANENT_MESSAGES: Final = re.compile("DB index is out of range|no permissions|cluster mode")
OTHER_PREFIX: Final = "choose another --prefix or database"


class WriteConflict(Exception):
    """The status changed, or the stream was deleted or created, since the status was read."""


@dataclass(frozen=True, slots=True)
class Update:
    """The contents of one transaction. `fresh_ms` is the lifetime of the `fresh` key."""

    status: Fields
    fresh_ms: int
    fleet: str
    pools: Mapping[str, str]
    quotas: Mapping[str, str]
    events: Sequence[Fields]
    events_max: int
    clears_events: bool


@dataclass(frozen=True, slots=True)
class Transaction:
    """An optimistic transaction, with the status and the stream's existence at its start."""

    status: Mapping[str, str]
    has_stream: bool
    _pipeline: Pipeline
    _keys: Mapping[str, str]

    async def commit(self, update: Update) -> None:
        pipeline: Any = self._pipeline  # The driver's annotations do not fit a pipeline.
        keys = self._keys
        stream_type = "stream" if self.has_stream else "none"
        if await pipeline.type(keys["events"]) != stream_type:
            raise WriteConflict
        pipeline.multi()
        pipeline.type(keys["events"])
        pipeline.delete(keys["pools"], keys["quotas"], keys["fresh"])
        for key, documents in (("pools", update.pools), ("quotas", update.quotas)):
            if documents:
                pipeline.hset(keys[key], mapping=documents)
        pipeline.set(keys["fleet"], update.fleet)
        if update.clears_events:  # Unlike DEL, this keeps consumer groups.
            pipeline.xtrim(keys["events"], maxlen=0, approximate=False)
        for fields in update.events[-update.events_max :]:
            pipeline.xadd(keys["events"], fields)
        pipeline.xtrim(keys["events"], maxlen=update.events_max, approximate=False)
        pipeline.hset(keys["status"], mapping=update.status)
        if update.fresh_ms > 0:
            pipeline.set(keys["fresh"], update.status["index"], px=update.fresh_ms)
        type_at_commit, *_ = await pipeline.execute()
        if self.has_stream and type_at_commit != stream_type:
            # XADD has hidden a deletion just after the check. Without a cursor, the next step rebuilds.
            await pipeline.hset(keys["status"], "events_index", 0).execute()
            raise WriteConflict


class Keyspace:
    """The keys under one prefix. Errors never contain the password."""

    def __init__(self, url: str, prefix: str, timeout: float) -> None:
        """Check the arguments without connecting. Raises `InvalidRequest`."""
        if not re.fullmatch(r"[\w.:{}-]{1,128}", prefix, re.ASCII):
            remedy = "use 1 to 128 letters, digits and the characters _ . : { } -"
            raise InvalidRequest("prefix", "is not a valid key prefix", remedy)
        pool = _create_pool(url, timeout)
        self._password = pool.connection_kwargs.get("password", "")
        self._redis = Redis.from_pool(pool)
        self._keys = {name: f"{prefix}:{name}" for name in _KEY_TYPES}

    async def close(self) -> None:
        await self._redis.aclose()

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        """Start a transaction. A flush also makes it fail with `WriteConflict`."""
        try:
            async with self._redis.pipeline() as pipeline:
                # The stream is not watched, because its consumers may delete entries all the time.
                await pipeline.watch(self._keys["status"])
                types = await self._check_types(pipeline)
                status = cast("dict[str, str]", await pipeline.hgetall(self._keys["status"]))
                yield Transaction(status, types["events"] != "none", pipeline, self._keys)
        except exceptions.WatchError as error:
            if error.__context__ is not None:  # The driver reports a broken connection like this.
                raise self._convert(error.__context__) from None
            raise WriteConflict from None
        except exceptions.RedisError as error:
            # After a failover, the address leads to the new primary, but an open connection does not.
            await self._redis.connection_pool.disconnect()
            raise self._convert(error) from None

    async def _check_types(self, pipeline: Pipeline) -> dict[str, str]:
        """Redis has no rollback, so a key of the wrong type would break a transaction halfway."""
        types = {name: cast("str", await pipeline.type(key)) for name, key in self._keys.items()}
        for name, found in types.items():
            if found not in ("none", _KEY_TYPES[name]):
                problem = f"the key {self._keys[name]} holds another program's {found}"
                raise InvalidRequest("prefix", problem, OTHER_PREFIX)
        return types

    def _convert(self, error: BaseException) -> Exception:
        text = _server_message(error) or type(error).__name__
        message = f"Redis: {redact(text, [self._password]).rstrip('.')}"
        if isinstance(error, _PERMANENT_ERRORS) or _PERMANENT_MESSAGES.search(text):
            remedy = "use a standalone server, and check the user, password, database and ACL"
            return InvalidRequest("URL", message, remedy)
        return DestinationUnavailable(message)


def _server_message(error: BaseException) -> str:
    """Undo a pipeline's annotation: the whole failed command, and then the `repr` of `error.args`."""
    _, annotation, text = str(error).rpartition("of pipeline caused error: ")
    if annotation:
        with suppress(ValueError, SyntaxError):
            match ast.literal_eval(text):
                case (str(message), *_):
                    return message
    return text


def _create_pool(url: str, timeout: float) -> ConnectionPool:
    check_url("URL", url)
    try:
        pool = ConnectionPool.from_url(
            url,
            decode_responses=True,
            encoding_errors="replace",
            socket_timeout=timeout,
            socket_connect_timeout=timeout,
        )
        pool.make_connection()  # type: ignore[no-untyped-call]  # Checks the query's options.
        parts = urlsplit(url)
        # The driver takes any other path for database 0.
        if parts.scheme == "unix" or re.fullmatch(r"(/[0-9]*)?/?", parts.path):
            return pool
    except ValueError, TypeError, exceptions.RedisError:
        raise _invalid_url() from None  # The driver's message can quote the password.
    raise _invalid_url()


def _invalid_url() -> InvalidRequest:
    remedy = "use redis://[USER:PASSWORD@]HOST[:PORT][/NUMBER], rediss://... or unix://PATH"
    return InvalidRequest("URL", "is not a valid Redis URL", remedy)
