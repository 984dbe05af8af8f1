"""Invalid and unauthorized calls get a status and an error that names the cause."""

import subprocess
import sys

import pytest

from raftalloc.integrations.proxy.leases import requests, routes
from tests.integrations.proxy.leases.conftest import DESCRIPTION

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"lease_ttl": "5s"}, "lease_ttl"),
        ({"count": 2}, "count"),
        ({"lease": 0}, "lease"),
        ({"lease": "1ms"}, "lease"),
        ({"lease": True}, "lease"),
        ({"wait": "soon"}, "wait"),
        ({"duration": [1]}, "duration"),
        ({"agent": 7}, "agent"),
        ({"quota": "a\nb"}, "quota"),
        ({"workflow": "\ud800"}, "workflow"),
        ({"priority": "urgent"}, "priority"),
        ({"gpu_models": "A100"}, "gpu_models"),
        ({"constraints": ["zone in"]}, "constraints[0]"),
        ({"reservation": 1.5}, "reservation"),
        ({"host": ""}, "host"),
        ({"host": 7}, "host"),
        ({"non_preemptible": "yes"}, "non_preemptible"),
        ({"resources": None}, "resources"),
        ({"resources": {"cpu": float("nan")}}, "resources.cpu"),
    ],
)
def test_an_invalid_field_is_named(tenant_of_module, fields, named):
    reply = tenant_of_module.acquire(**fields)
    assert (reply.status, reply["error"]["field"]) == (400, named)
    assert reply["error"]["message"].startswith(f"{named}: ")


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("POST", "/-/allocations", "", 400),
        ("POST", "/-/allocations", "[]", 400),
        ("POST", "/-/allocations", b"\xff{", 400),
        pytest.param("POST", "/-/allocations", "[" * 60_000, 400, id="nested"),
        pytest.param("POST", "/-/allocations", " " * 70_000, 413, id="large"),
        ("POST", "/-/allocations?wait=1m", '{"resources": {"cpu": 1}}', 400),
        ("POST", "/-/allocations/1/renew", '{"lease": "1h"}', 400),
        ("GET", "/-/allocations?agent=a", None, 400),
        ("GET", "/-/allocations", '{"agent": "a"}', 400),
        ("POST", "/-/allocations/null/renew", None, 400),
        ("DELETE", "/-/allocations/0", None, 400),
        ("GET", f"/-/allocations/{2**63}", None, 400),
        ("GET", f"/-/allocations/{2**62}", None, 404),
        ("DELETE", "/-/allocations/", None, 404),
        ("GET", "/-/allocations/1/renew", None, 405),
    ],
)
def test_a_malformed_call_gets_its_status(tenant_of_module, method, path, body, status):
    assert tenant_of_module.call(method, path, body).status == status


def test_a_call_needs_a_valid_token(tenant):
    for token in "", "x" * 40:
        reply = tenant.call("GET", "/-/status", authorization=f"Bearer {token}")
        assert (reply.status, reply.headers["www-authenticate"]) == (401, "Bearer")


def test_only_the_owner_renews_or_releases(tenant, new_tenant, manager):
    grant = tenant.acquire()
    waiter = tenant.acquire(wait="1m")
    stranger, colleague = new_tenant(), new_tenant()
    manager.bind_role(colleague.name, "agent", quota=tenant.name)
    for other, status in (stranger, 404), (colleague, 403):
        for reply in grant, waiter:
            assert [other.renew(reply).status, other.release(reply)] == [status, status]
    assert tenant.load() == (1, 1)


def test_a_tenant_stays_within_its_quota_and_priority(new_tenant):
    tenant, other = new_tenant(max_priority="low"), new_tenant()
    assert tenant.acquire(quota=other.name).status == tenant.acquire(priority="high").status == 403
    assert tenant.acquire().status == 201


def test_the_description_has_every_call_and_field():
    paths = DESCRIPTION["paths"]
    described = {path: {key.upper() for key in paths[path]} - {"PARAMETERS"} for path in paths}
    assert described == {path: set(methods) for path, methods in routes.METHODS.items()}
    fields = DESCRIPTION["components"]["schemas"]["Request"]["properties"]
    assert fields.keys() == requests.ARGUMENTS.keys()


def test_schemathesis_finds_no_failure_and_no_undescribed_reply(tenant, tmp_path):
    tenant.acquire()
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
    checks += ",response_headers_conformance"
    options = ["--seed=1", "--max-examples=20", "--phases=examples,fuzzing", f"--checks={checks}"]
    command = [sys.executable, "-m", "schemathesis.cli", "run", f"{tenant.url}/-/openapi.json"]
    header = f"--header=Authorization: Bearer {tenant.token}"
    done = subprocess.run(
        [*command, *options, header], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Tested: 6" in done.stdout
