"""The three reports that rest on the capacity model."""

from raftalloc.analytics.analysis import bottlenecks, cost, forecast
from raftalloc.api.v1 import analytics_pb2 as pb
from raftalloc.client.model.prices import build_price_list
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.server.convert.costs import parse_price_list
from tests.analytics.analysis.recorded import EPOCH_MS

PRICES = parse_price_list(build_price_list({"cpu": 1, "gpu": 2, "memory": 0}, {}, ""))


def in_pool(name):
    return {"attributes": (("pool", name),)}


def for_pool(name):
    return {"terms": PlacementSpec(pool=name)}


def costs(log, since=0, **options):
    request = pb.CostRequest(by="team", from_ms=EPOCH_MS + since * 1000)
    return log.analyze(cost, request, PRICES, **options)


def removals(log, since=0, **options):
    return sorted(node for each in costs(log, since, **options).savings for node in each.nodes)


def causes(log, since=0, **options):
    request = pb.BottlenecksRequest(from_ms=EPOCH_MS + since * 1000)
    return list(log.analyze(bottlenecks, request, **options).bottlenecks)


def outlook(log, kind, limits=(), **options):
    return log.analyze(forecast, pb.ForecastRequest(kind=kind), dict(limits), [], **options)
