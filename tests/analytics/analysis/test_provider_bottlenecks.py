"""A bottleneck names the provider that was full, and its replay enlarges that one."""

from dataclasses import fields

import pytest

from raftalloc.analytics.analysis import bottlenecks
from raftalloc.analytics.rollups.capacity.needs import Need
from raftalloc.api.v1.analytics_pb2 import BottlenecksRequest
from raftalloc.core.access.scope import Scope
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.replay.counterfactual.effect import replay_relief
from tests.analytics.analysis.recorded import EPOCH_MS, HOUR, RecordedLog
from tests.core.support.commands import allocate, node, provider

SIZES = {"redis": 200_000, "postgresql": 20_000, "elasticsearch": 30_000}
STYLES = {
    "name": lambda name: (
        "db_connections",
        {"cpu": 1000, "terms": PlacementSpec(providers=(name,))},
    ),
    "subtype": lambda name: (f"db_connections.{name}", {"cpu": 1000}),
    "constraint": lambda name: (
        "db_connections",
        {"constraints": (Constraint("db", IN, (name,)),)},
    ),
}


def record(style, postgresql=20_000):
    def job(team, name):
        kind, terms = STYLES[style](name)
        return allocate(team, duration_ms=300_000, wait_ms=HOUR * 1000, **{kind: 10_000}, **terms)

    providers = [
        provider(name, attributes=(("db", name),), **{STYLES[style](name)[0]: size})
        for name, size in (SIZES | {"postgresql": postgresql}).items()
    ]
    log = RecordedLog(node("box", cpu=64_000), *providers)
    log.at(10, *[job("etl", "postgresql")] * 9, *[job("search", "elasticsearch")] * 4)
    log.at(20, *providers)  # The increase must survive a repeated registration.
    log.at(2 * HOUR)
    return log


def rank(log, **options):
    return log.analyze(bottlenecks, BottlenecksRequest(), **options).bottlenecks


@pytest.mark.parametrize("style", STYLES)
def test_replay_predicts_the_effect_of_enlarging_the_full_provider(style, run):
    log = record(style)
    first, second = rank(log)
    assert first.description == "db_connections capacity on postgresql"
    assert first.suggestion == "add 20 connections to postgresql, if it can serve that much"
    assert first.increase == 20
    assert second.providers == ["elasticsearch"]
    effect = run(replay_relief(log, first, EPOCH_MS))
    followed = rank(record(style, postgresql=40_000))[0]
    saved = (effect.before.mean_wait - effect.after.mean_wait) * effect.after.granted
    assert followed.wait_seconds < first.wait_seconds / 2
    assert saved == pytest.approx(first.wait_seconds - followed.wait_seconds, rel=0.01)


def test_tenant_sees_only_the_providers_that_it_waited_for():
    (only,) = rank(record("name"), scope=Scope(("search",)))
    assert only.providers == ["elasticsearch"]


def test_stored_need_has_no_field_that_would_break_a_rollback():
    assert fields(Need)[-1].name == "gpu_memory_mib"
