"""The demo's workload, fleet and statistics."""

import itertools
from collections import Counter

import pytest

from raftalloc.cli.commands.demo.fleet import PROVIDERS, QUOTAS, quotas, registrations
from raftalloc.cli.commands.demo.stats import AgentStats, quantile
from raftalloc.cli.commands.demo.workload import JOB_GENERATORS, Ending, agent_ids, generate_jobs
from raftalloc.core.model.quantities import (
    KINDS_PER_REQUEST_MAX,
    PROVIDER,
    is_valid_kind,
    kind_scope,
)


def first_jobs(agent_id: str, count: int = 300):
    return list(itertools.islice(generate_jobs(agent_id, seed=7), count))


def test_seed_determines_the_workload():
    assert first_jobs("auditor_01") == first_jobs("auditor_01")
    other = list(itertools.islice(generate_jobs("auditor_01", seed=8), 300))
    assert [job.request for job in other] != [job.request for job in first_jobs("auditor_01")]


@pytest.mark.parametrize("kind", JOB_GENERATORS)
def test_jobs_are_valid_and_have_unique_workflows(kind):
    generated = first_jobs(f"{kind}_01")
    assert len({job.workflow_id for job in generated}) == len(generated)
    for job in generated:
        resources = job.request.resources
        assert 1 <= len(resources) <= KINDS_PER_REQUEST_MAX
        assert all(is_valid_kind(each) and amount > 0 for each, amount in resources.items())
        assert job.request.lease_ttl_ms
        assert job.request.duration_ms, "the allocation must end even if its agent dies"
        if job.request.resources.get("gpu", 0) > 1000:
            assert job.request.resources["gpu"] % 1000 == 0


def test_agent_types_are_evenly_distributed():
    ids = agent_ids(12)
    kinds = Counter(agent_id.rpartition("_")[0] for agent_id in ids)
    assert set(kinds) == set(JOB_GENERATORS)
    assert max(kinds.values()) - min(kinds.values()) <= 1
    assert len(set(ids)) == 12


def test_workload_covers_request_forms_and_endings():
    generated = [job for kind in JOB_GENERATORS for job in first_jobs(f"{kind}_01")]
    both = [
        job for job in generated if len({kind_scope(kind) for kind in job.request.resources}) == 2
    ]
    assert len(both) > len(generated) / 3
    assert {job.ending for job in generated} == set(Ending)
    assert any(0 < job.request.resources.get("gpu", 0) < 1000 for job in generated), (
        "shares of a GPU"
    )
    assert any(job.request.gang and job.count > 1 for job in generated)
    assert {job.request.priority for job in generated} == {1, 2, 3, 4}
    assert {bool(job.request.wait_ms) for job in generated} == {True, False}


def test_fleet_has_providers_first_and_every_node_type():
    generated = registrations(1000)
    nodes = [request for request in generated if not request.provider]
    assert len(nodes) == len({node.node_id for node in nodes}) == 1000
    assert [request.node_id for request in generated[: len(PROVIDERS)]] == list(PROVIDERS)
    assert {node.attributes["sort"] for node in nodes} == {"standard", "memory", "storage", "gpu"}
    assert Counter(device for node in nodes for device in node.devices) == {"T4": 180, "A100": 10}
    assert all(request.static for request in generated)


def test_fleet_offers_every_requested_kind():
    offered = {
        (kind, request.provider) for request in registrations(40) for kind in request.capacity
    }
    offered |= {("gpu", False) for request in registrations(40) if request.devices}
    requested = {
        (kind, kind_scope(kind) == PROVIDER)
        for name in JOB_GENERATORS
        for job in first_jobs(f"{name}_01")
        for kind in job.request.resources
    }
    assert requested <= offered


def test_quotas_come_after_their_parents():
    known = {"root"}
    for request in quotas():
        assert request.parent in known
        known.add(request.agent_type)
    assert set(JOB_GENERATORS) <= set(QUOTAS)


def test_failover_counts_only_requests_made_after_the_kill():
    stats = AgentStats(calls=[(1.0, 9.0), (5.2, 5.9), (5.1, 6.0)])
    assert stats.time_to_first_response(5.0) == pytest.approx(0.9)
    assert stats.time_to_first_response(7.0) is None


@pytest.mark.parametrize(
    ("share", "value"), [(0.5, 5.0), (0.99, 10.0), (0.1, 1.0), (0.11, 2.0), (0.0, 1.0)]
)
def test_quantiles_use_the_nearest_rank(share, value):
    assert quantile([float(number) for number in range(1, 11)], share) == value


def test_quantile_of_an_empty_list_is_zero():
    assert quantile([], 0.5) == 0.0
