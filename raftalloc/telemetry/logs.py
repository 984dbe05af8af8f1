"""Structured logging: the structlog adapter.

`get_logger` is safe to call at import time. Records go through the standard library's `raftalloc`
logger and are discarded until `configure` or the embedding application attaches a handler. Records
logged during a request include the fields set by `bind_request` and, if it is traced, its
`trace_id` and `span_id`.
"""

import logging
import sys
from collections.abc import Mapping, MutableMapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

import structlog

from raftalloc.tracing.switch import current_ids

if TYPE_CHECKING:
    from typing import TextIO

ROOT: Final = "raftalloc"
_LEVELS: Final = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}


class Logger(Protocol):
    """A structured logger. Keep `event` constant and put variable data in the fields."""

    def debug(self, event: str, **fields: object) -> object:
        """Log detail for developers."""

    def info(self, event: str, **fields: object) -> object:
        """Log a normal operational event."""

    def warning(self, event: str, **fields: object) -> object:
        """Log a problem that is not urgent."""

    def error(self, event: str, **fields: object) -> object:
        """Log a problem that needs immediate attention."""

    def exception(self, event: str, **fields: object) -> object:
        """Log an error with the current exception's traceback."""


_Fields = MutableMapping[str, Any]
_request: Final[ContextVar[Mapping[str, object]]] = ContextVar("request", default={})  # noqa: B039 - never written to
_package_logger: Final = logging.getLogger(ROOT)
_DISCARD: Final = logging.NullHandler()
# Not on the package's logger: that would also hide the client's warnings, which are for the user.
for _name in ("raft", "storage"):
    _package_logger.getChild(_name).addHandler(_DISCARD)


def _add_request(_: object, __: str, fields: _Fields) -> _Fields:
    for name, value in {**_request.get(), **current_ids()}.items():
        fields.setdefault(name, value)
    return fields


# Applied to all records, including those of other libraries.
_COMMON_PROCESSORS: Final[list[structlog.typing.Processor]] = [
    structlog.stdlib.add_log_level,
    structlog.stdlib.add_logger_name,
    structlog.processors.TimeStamper(fmt="iso", utc=True),
]
_PACKAGE_PROCESSORS: Final[list[structlog.typing.Processor]] = [
    structlog.stdlib.filter_by_level,
    _add_request,
    *_COMMON_PROCESSORS,
    cast("structlog.typing.Processor", structlog.stdlib.ProcessorFormatter.wrap_for_formatter),
]


def get_logger(name: str) -> Logger:
    """Return a logger, prefixing its name with `raftalloc.` if necessary."""
    full = name if name.partition(".")[0] == ROOT else f"{ROOT}.{name}"
    target = logging.getLogger(full)
    target.addHandler(_DISCARD)
    logger = structlog.wrap_logger(
        target,
        processors=_PACKAGE_PROCESSORS,
        wrapper_class=structlog.stdlib.BoundLogger,
    )
    return cast("Logger", logger)


def configure(level: str, style: str, replica_id: str = "", stream: TextIO | None = None) -> None:
    """Log at `level` and above to `stream` (default stderr), in `json` or `console` style.

    Each record includes the replica id, if any. This replaces the root handlers and captures other
    libraries' warnings, so only a daemon should call it.
    """
    stream = sys.stderr if stream is None else stream

    def add_replica(_: object, __: str, fields: _Fields) -> _Fields:
        if replica_id:
            fields.setdefault("replica", replica_id)
        return fields

    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=_COMMON_PROCESSORS,
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                add_replica,
                *_renderers(style, colors=stream.isatty()),
            ],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.getLogger(ROOT).setLevel(_LEVELS[level])


def bind_request(**fields: object) -> None:
    """Replace the fields, such as `request_id` and `principal`, added to this task's records."""
    _request.set(fields)


def is_debug() -> bool:
    """Return whether debug logging is on, so that hot paths can skip building records."""
    return _package_logger.isEnabledFor(logging.DEBUG)


def _renderers(style: str, *, colors: bool) -> list[structlog.typing.Processor]:
    if style == "json":
        return [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    # Rich tracebacks would print local variables, which may include secrets.
    plain = structlog.dev.plain_traceback
    return [structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=plain)]
