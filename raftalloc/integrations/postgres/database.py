"""The connection to PostgreSQL. This is the only module that imports the driver."""

import asyncio
import os
import re
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import psycopg
from psycopg.conninfo import conninfo_attempts_async, conninfo_to_dict
from psycopg.rows import DictRow, dict_row

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.export.availability import to_json
from raftalloc.integrations.export.credentials import PASSWORD_SETTING, check_url, redact
from raftalloc.integrations.export.runner import DestinationUnavailable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

BATCH_ROWS: Final = 5000
_SECRET_OPTIONS: Final = ("password", "sslpassword", "oauth_client_secret")
_REFUSED_LOGIN: Final = re.compile(
    r"authentication failed|no password supplied|pg_hba\.conf|(?:role|database) \".*\" does not exist"
    r"|permission denied for database|not permitted to log in|invalid \w+ value"
)
"""Errors during connection have no SQLSTATE. Any that are not recognized here are retried."""
_READ_ONLY: Final = "session is read-only"
_RETRIED_ERRORS: Final = (
    psycopg.OperationalError,  # Connections, deadlocks, resources, shutdowns and most timeouts.
    psycopg.InterfaceError,
    psycopg.errors.IdleInTransactionSessionTimeout,
    psycopg.errors.TransactionTimeout,
    psycopg.errors.SnapshotTooOld,
    psycopg.errors.InternalError_,  # Such as "tuple concurrently updated", after a GRANT.
    psycopg.errors.ReadOnlySqlTransaction,  # A standby, which may be promoted.
    psycopg.errors.UndefinedTable,  # The schema was dropped during a step.
)
_NUL: Final = re.compile(r"(?<!\\)((?:\\\\)*)\\u0000")
"""An escaped NUL in JSON. PostgreSQL cannot store that character."""
_SETTINGS: Final = """
    SELECT set_config('search_path', quote_ident(%s), true),
           set_config('DateStyle', 'ISO', true), -- The driver parses no other style.
           set_config('idle_in_transaction_session_timeout', %s, true)
"""


class Transaction:
    """Runs statements on the exporter's schema, each with a time limit."""

    def __init__(self, connection: psycopg.AsyncConnection[DictRow], timeout: float) -> None:
        self._connection = connection
        self._timeout = timeout

    async def execute(self, statement: str, *values: object) -> list[dict[str, Any]]:
        """Run a statement and return its rows, if it has any."""
        async with asyncio.timeout(self._timeout):
            cursor = await self._connection.execute(statement.encode(), values or None)
        return await cursor.fetchall() if cursor.description else []

    async def execute_json(self, statement: str, document: object) -> list[dict[str, Any]]:
        """Run a statement whose only parameter is a JSON document."""
        return await self.execute(statement, _NUL.sub("\\1\ufffd", to_json(document)))

    async def execute_batches(
        self, statement: str, rows: Sequence[Mapping[str, object]]
    ) -> list[dict[str, Any]]:
        """Run a statement for each batch of rows, which it receives as a JSON array."""
        results = []
        for start in range(0, len(rows), BATCH_ROWS):
            results += await self.execute_json(statement, rows[start : start + BATCH_ROWS])
        return results


class Database:
    """A connection that is reopened after a failure. Errors never contain the password."""

    def __init__(self, dsn: str, schema: str, timeout: float) -> None:
        """Check the arguments without connecting. Raises `InvalidRequest`."""
        if not re.fullmatch(r"(?!pg_)[a-z_][a-z0-9_]{0,62}", schema):
            remedy = "use up to 63 lowercase letters, digits and underscores, not starting with a digit or pg_"
            raise InvalidRequest("schema", "is not a valid schema name", remedy)
        self.schema = schema
        self._timeout = timeout
        self._options = _parse_dsn(dsn)
        self._connection: psycopg.AsyncConnection[DictRow] | None = None

    async def close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            await connection.close()

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        """Commit when the block ends. After an error, closing the connection rolls back."""
        try:
            transaction = Transaction(await self._connect(), self._timeout)
            await transaction.execute("BEGIN ISOLATION LEVEL READ COMMITTED")
            # The timeout frees the locks of an exporter that freezes or loses its network.
            idle_ms = min(int(1000 * self._timeout), 2**31 - 1)
            await transaction.execute(_SETTINGS, self.schema, str(idle_ms))
            yield transaction
            await transaction.execute("COMMIT")
        except BaseException as error:
            await self.close()
            if isinstance(error, psycopg.Error | TimeoutError):
                raise self._convert(error) from None
            raise

    async def _connect(self) -> psycopg.AsyncConnection[DictRow]:
        if self._connection is None:
            options: dict[str, Any] = {
                "fallback_application_name": "raftalloc export",
                "connect_timeout": max(2, int(self._timeout)),
                **self._options,
                "client_encoding": "UTF8",
            }
            if "target_session_attrs" in options or "PGTARGETSESSIONATTRS" in os.environ:
                self._connection = await _open(options)
            else:
                self._connection = await self._find_writable(options)
            encoding = self._connection.info.parameter_status("server_encoding")
            if encoding not in ("UTF8", "SQL_ASCII"):
                problem = f"the database's encoding, {encoding}, cannot store every name"
                raise InvalidRequest("DSN", problem, "use a database with ENCODING 'UTF8'")
        return self._connection

    async def _find_writable(self, options: dict[str, Any]) -> psycopg.AsyncConnection[DictRow]:
        """Let libpq choose a host, since only it reads service files. If it errs, query each host.

        libpq trusts a flag that is sent at login, which PgBouncer caches across a failover.
        """
        failure = psycopg.OperationalError(_READ_ONLY)
        try:
            if found := await self._open_if_writable(
                options | {"target_session_attrs": "read-write"}
            ):
                return found
        except psycopg.OperationalError as error:
            if _READ_ONLY not in str(error):
                raise
            failure = error
        for attempt in await conninfo_attempts_async(options):
            with suppress(psycopg.OperationalError, TimeoutError):
                if found := await self._open_if_writable(attempt):
                    return found
        raise failure

    async def _open_if_writable(
        self, options: Mapping[str, Any]
    ) -> psycopg.AsyncConnection[DictRow] | None:
        async with AsyncExitStack() as cleanup:
            connection = await _open(options)
            cleanup.push_async_callback(connection.close)
            (row,) = await Transaction(connection, self._timeout).execute(
                "SHOW transaction_read_only"
            )
            if row["transaction_read_only"] == "on":
                return None
            cleanup.pop_all()
            return connection

    def _convert(self, error: psycopg.Error | TimeoutError) -> Exception:
        if isinstance(error, TimeoutError):
            return DestinationUnavailable(f"PostgreSQL: no response within {self._timeout:g}s")
        text = error.diag.message_primary or str(error)
        passwords = (self._options.get(name, "") for name in _SECRET_OPTIONS)
        message = f"PostgreSQL: {redact(text, passwords)}"
        if error.sqlstate is None and _REFUSED_LOGIN.search(text):
            return InvalidRequest("DSN", message, "check the user, password, database and options")
        if isinstance(error, _RETRIED_ERRORS):
            return DestinationUnavailable(message)
        remedy = (
            "the user must own the schema or be able to create it, and its tables must be unchanged"
        )
        return InvalidRequest("DSN", message, remedy)


async def _open(options: Mapping[str, Any]) -> psycopg.AsyncConnection[DictRow]:
    return await psycopg.AsyncConnection.connect(
        autocommit=True, prepare_threshold=None, row_factory=dict_row, **options
    )


def _parse_dsn(dsn: str) -> dict[str, str]:
    """Parse a DSN. The driver's own errors would quote it."""
    if re.match(r"postgres(ql)?://", dsn):
        check_url("DSN", dsn)
    invalid = InvalidRequest(
        "DSN",
        "is not a valid connection string",
        'use postgresql://USER:PASSWORD@HOST:PORT/DATABASE or "host=HOST dbname=DATABASE"',
    )
    try:
        options = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
    except psycopg.Error, UnicodeError:
        raise invalid from None
    # A missing space or value makes the password part of another option, as in `host=password=x`.
    shown = [value for name, value in options.items() if name not in _SECRET_OPTIONS]
    if any(PASSWORD_SETTING.search(value) or "://" in value for value in shown):
        raise invalid
    if not dsn.strip() or not re.fullmatch(r"[0-9,]*", options.get("port", "")):
        raise invalid
    return options
