"""Ask for the cost report of a recorded log, as the worker process does."""

from raftalloc.analytics.analysis.history import View
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2 as pb
from raftalloc.server.convert.costs import pack_prices
from raftalloc.server.worker.analysis_tasks import analyze
from tests.analytics.analysis.recorded import DAY, EPOCH_MS

NOVEMBER = 28 * DAY
"""2024-11-01 in UTC."""


def bill(log, by="team", **fields):
    request = pb.CostRequest(by=by, **fields).SerializeToString()
    data = analyze(Reader(log.fold, 0), "cost", View(), request, pack_prices(log.state.prices))
    return pb.CostResponse.FromString(data)


def at_ms(seconds):
    return EPOCH_MS + seconds * 1000
