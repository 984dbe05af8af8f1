"""The computations that servicers can run in the rollup worker, by name.

Each takes a `Reader` and the caller's arguments, and returns a value that msgpack can carry. Most return a
serialized response, so that the replica's event loop builds no rows.
"""

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftalloc.analytics.rollups.history import HistoryQuery, read_history
from raftalloc.analytics.rollups.query import Query
from raftalloc.analytics.rollups.recent_work import read_recent_work
from raftalloc.analytics.rollups.report import build_report
from raftalloc.api.v1 import ledger_pb2, rollups_pb2
from raftalloc.server.convert import reports
from raftalloc.server.convert.rollups import parse_query, result_to_proto
from raftalloc.server.worker.analysis_tasks import (
    analyze,
    bills,
    past_spending,
    patterns,
    recent_calls,
    totals,
    unbilled,
)
from raftalloc.values.zones import Zone, list_days

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.analytics.rollups.reader import Reader


def _query(reader: Reader, *fields: Any) -> object:
    result = reader.query(Query(*fields))
    return [getattr(result, name) for name in result.__slots__]


def _rollups(reader: Reader, request: bytes) -> bytes:
    query = parse_query(rollups_pb2.RollupsRequest.FromString(request))
    return result_to_proto(reader.query(query)).SerializeToString()


def _report(reader: Reader, data: bytes, zone: Zone) -> bytes:
    request = ledger_pb2.ReportRequest.FromString(data)
    report = build_report(
        reader,
        request.by,
        request.from_ms,
        request.until_ms,
        level=reports.team_level(request),
        rates=reports.parse_rates(request),
        then_by=request.then_by,
        list_days=partial(list_days, zone),
    )
    return reports.report_to_proto(report).SerializeToString()


def _history(reader: Reader, *fields: Any) -> bytes:
    query = HistoryQuery(*fields)
    return reports.history_to_proto(query, read_history(reader, query)).SerializeToString()


def _recent_work(reader: Reader) -> object:
    return read_recent_work(reader).pack()


TASKS: Final[Mapping[str, Callable[..., object]]] = {
    "query": _query,
    "rollups": _rollups,
    "report": _report,
    "history": _history,
    "recent_work": _recent_work,
    "analyze": analyze,
    "patterns": patterns,
    "recent_calls": recent_calls,
    "bills": bills,
    "spending": past_spending,
    "totals": totals,
    "unbilled": unbilled,
}
