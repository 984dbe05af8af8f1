"""The options that select audit records."""

from dataclasses import dataclass
from typing import Annotated

import typer

from raftalloc.api.v1 import audit_pb2
from raftalloc.audit import catalog
from raftalloc.cli import arguments
from raftalloc.errors import InvalidRequest
from raftalloc.runtime.system import SystemClock
from raftalloc.values import times
from raftalloc.values.keywords import find_keyword
from raftalloc.values.text import quote


@dataclass(frozen=True, slots=True)
class Selection:
    """Conditions on records. All of them must hold."""

    since: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Start of the period: a duration ago (24h) or a timestamp (2026-12-01T09:00:00Z).",
        ),
    ] = ""
    until: Annotated[
        str, typer.Option(metavar="TIME", help="End of the period, exclusive, in the same form.")
    ] = ""
    principal: Annotated[
        str, typer.Option("--principal", metavar="NAME", help="Filter by the caller.")
    ] = ""
    kinds: Annotated[
        list[str] | None,
        typer.Option(
            "--kind",
            metavar="KIND",
            help=f"Filter by kind; repeatable: {', '.join(catalog.KINDS)}, or all. "
            "Default: all but routine.",
        ),
    ] = None
    name: Annotated[
        str, typer.Option("--name", metavar="NAME", help="Filter by the object's name or ID.")
    ] = ""

    def to_message(self) -> audit_pb2.AuditFilter:
        """Parse the options. Raises InvalidRequest."""
        now_ms = SystemClock().wall_ms()
        message = audit_pb2.AuditFilter(
            principal=self.principal,
            kinds=map(_parse_kind, arguments.split_names(self.kinds or ())),
            name=self.name,
        )
        if self.since:
            message.since_ms = arguments.parse_past_time(self.since, field="since", now_ms=now_ms)
        if self.until not in ("", "now"):
            # The end of the current day or quarter is a natural end, although it lies ahead.
            latest_ms = now_ms if times.is_relative_time(self.until) else 1 << 62
            until_ms = arguments.parse_past_time(self.until, field="until", now_ms=latest_ms)
            message.until_ms = max(1, until_ms)
        if 0 < message.until_ms < message.since_ms:
            raise InvalidRequest("until", "is before --since", "swap the two times")
        return message


def _parse_kind(text: str) -> str:
    choices = (*catalog.KINDS, catalog.ALL)
    kind = find_keyword(text, choices)
    if kind is None:
        raise InvalidRequest("kinds", f"{quote(text)} is not a kind", f"use {', '.join(choices)}")
    return kind
