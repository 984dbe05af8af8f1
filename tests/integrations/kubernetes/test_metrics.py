"""The external metrics' values and server. test_chart_install.py scales a Deployment with them."""

import asyncio
import ssl
from contextlib import aclosing, suppress
from fractions import Fraction

import httpx2
import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, quotas_pb2, types_pb2
from raftalloc.errors import ConfigError, InvalidRequest, Unauthenticated
from raftalloc.integrations.kubernetes.apiserver.api import Api
from raftalloc.integrations.kubernetes.metrics import server as metrics_server
from raftalloc.integrations.kubernetes.metrics import values as metric_values
from raftalloc.integrations.kubernetes.metrics.front_proxy import FrontProxy
from raftalloc.integrations.kubernetes.metrics.values import (
    MetricReader,
    UnknownSeries,
    format_value,
    parse_query,
)
from raftalloc.security.https import HttpsCertificate
from tests.integrations.kubernetes.chart import service_account
from tests.server.support.embedded import run
from tools.support.kubernetes.pki import create_authority, issue

GIB = 1 << 30


async def fill_queue(client):
    """Use a quarter of the memory and all CPUs, and queue five members in `org` and one outside."""
    capacity = {"cpu": 4000, "memory": 4096}
    await client.fleet.register_node(fleet_pb2.RegisterNodeRequest(node_id="n", capacity=capacity))
    for name, parent, limits in (("org", "", {"cpu": 16_000}), ("team", "org", {"gpu": 0})):
        request = quotas_pb2.SetQuotaRequest(agent_type=name, parent=parent, limits=limits)
        await client.quotas.set_quota(request)
    for agent, count, priority, resources in (
        ("team_1", 4, "HIGH", {"cpu": 4000, "memory": 1024}),
        ("org_1", 2, "LOW", {"cpu": 250}),
        ("other_1", 1, "LOW", {"cpu": 1000, "memory": 512}),
    ):
        request = allocator_pb2.AllocateRequest(
            agent_id=agent,
            workflow_id="test" if agent == "org_1" else "",
            count=count,
            priority=types_pb2.Priority.Value(f"PRIORITY_{priority}"),
            resources=resources,
            wait_ms=3_600_000,
        )
        await client.allocator.allocate(request)


def test_values_follow_the_selector():
    expected = {
        ("queue_depth", ""): "6",
        ("queue_depth", "quota=org"): "5",
        ("queue_depth", "quota=org,exclude=pods"): "3",
        ("pending_demand", "kind=cpu,exclude=pods"): "13",
        ("queue_depth", "quota=default"): "1",
        ("queue_depth", "quota in (team)"): "3",
        ("queue_depth", "priority in (critical, HIGH),quota==org"): "3",
        ("queue_depth", "priority notin (high),priority!=low"): "0",
        ("pending_demand", "kind=cpu"): "13500m",
        ("pending_demand", "kind=cpu,priority=low,quota=org"): "500m",
        ("pending_demand", "kind=memory"): str(7 * GIB // 2),
        ("pending_demand", "kind=gpu"): "0",
        ("utilization", "kind=cpu"): "1",
        ("utilization", "kind=cpu,quota=org"): "250m",
        ("utilization", "kind=memory,quota=team"): "250m",
        ("utilization", "kind=memory,quota=default"): "0",
    }
    unknown = {
        ("queue_depth", "quota=typo"): "no quota typo",
        ("pending_demand", "kind=api_quota.typo"): "it has cpu, memory",
        ("pending_demand", "kind=browser"): "it has cpu, memory",
        ("utilization", "kind=gpu"): "the fleet has no gpu",
        ("utilization", "kind=gpu,quota=team"): "is 0",
        ("depth", ""): "use one of raftalloc_queue_depth",
    }

    async def scenario(client):
        await fill_queue(client)
        reader = MetricReader(client, "test")

        async def read(metric, selector):
            return format_value(await reader.read(parse_query(f"raftalloc_{metric}", selector)))

        assert {query: await read(*query) for query in expected} == expected
        for query, complaint in unknown.items():
            with pytest.raises(UnknownSeries, match=complaint):
                await read(*query)

    run(scenario)


@pytest.mark.parametrize(
    ("selector", "field"),
    [
        ("", "kind"),
        ("kind=cpus", "kind"),
        ("kind=cpu,exclude=jobs", "exclude"),
        ("kind=cpu,kind=gpu", "kind"),
        ("kind in (cpu,gpu)", "kind"),
        ("kind=cpu,quota!=a", "quota"),
        ("kind=cpu,priority=urgent", "priority"),
        ("kind=cpu,priority=low,priority=high", "priority"),
        ("kind=cpu,pool=a", "labelSelector"),
        ("kind=cpu,quota", "labelSelector"),
        ("kind=cpu,quota=", "labelSelector"),
        ("kind=cpu quota=a", "labelSelector"),
        pytest.param("kind in (" + "a, " * 20_000, "labelSelector", id="long"),
    ],
)
def test_a_bad_selector_is_named(selector, field):
    with pytest.raises(InvalidRequest) as caught:
        parse_query("raftalloc_pending_demand", selector)
    assert caught.value.field == field


def test_a_value_is_rounded_up_and_fits_the_arithmetic_of_an_hpa():
    assert format_value(Fraction(1, 10**6)) == "1m"
    assert format_value(Fraction(1 << 80)) == f"{(1 << 63) - 1}m"


@pytest.mark.slow
def test_only_the_front_proxy_can_name_a_caller_who_must_be_authorized(
    plane, namespace, tmp_path, free_ports, monkeypatch
):
    (port,) = free_ports(1)
    base = f"https://localhost:{port}/apis/external.metrics.k8s.io/v1beta1"
    depth = f"{base}/namespaces/{namespace}/raftalloc_queue_depth"
    admin = {"X-Remote-User": "root", "X-Remote-Group": "system:masters"}
    alice = {"X-Remote-User": "alice", "X-Remote-Extra-Example.com%2fscope": "a"}
    plane.run("kubectl", "-n", namespace, "apply", "--validate=false", "-f", "-", stdin=READER)
    issue(tmp_path, "server", create_authority(tmp_path, "ca"))
    issue(tmp_path, "front-proxy-client", create_authority(tmp_path, "front-proxy-ca"))
    proxy = plane.directory / "front-proxy-client"

    async def get(url, headers, identity=proxy):
        trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        if identity:
            trust.load_cert_chain(f"{identity}.pem", f"{identity}-key.pem")
        async with httpx2.AsyncClient(verify=trust, timeout=60) as http:
            response = await http.get(url, headers=headers)
        return response.status_code, response.json()

    async def scenario(client):
        await fill_queue(client)
        certificate = HttpsCertificate(tmp_path / "server.pem", tmp_path / "server-key.pem")
        async with aclosing(Api(kubeconfig)) as api, asyncio.timeout(120):
            server = metrics_server.MetricsServer(
                api, client, certificate, "127.0.0.1", port, cluster="test"
            )
            task = asyncio.create_task(server.run())
            try:
                await check(client, server)
            finally:
                task.cancel()
                await asyncio.wait([task])

    async def check(client, server):
        while True:
            with suppress(httpx2.ConnectError):
                if (await get(depth, alice))[0] == 200:
                    break
            await asyncio.sleep(0.05)
        assert (await get(depth, alice))[1]["items"][0]["value"] == "6"
        assert len((await get(base, alice))[1]["resources"]) == 3
        for status, arguments in (
            (401, (depth, admin, None)),
            (401, (base, admin, None)),
            (401, (depth, {})),
            (403, (depth, {"X-Remote-User": "bob"})),
            (403, (depth, {b"X-Remote-User": b"\xff"})),
            (403, (depth.replace(namespace, "default"), alice)),
            (403, (depth.replace("queue_depth", "utilization"), alice)),
            (400, (f"{depth}?labelSelector=%00%ff", admin)),
            (404, (f"{depth}s", admin)),
            (404, (f"{base}/pods", admin)),
        ):
            code, body = await get(*arguments)
            assert (code, body["code"], body["kind"]) == (status, status, "Status"), arguments
        for identity in (tmp_path / "front-proxy-client", plane.directory / "server"):
            with pytest.raises((httpx2.TransportError, ssl.SSLError)):
                await get(depth, admin, identity)
        with pytest.raises(ConfigError, match="--metrics-port"):
            await server.run()

        # A renewed certificate applies at once, and a half-written one does not.
        (tmp_path / "server.pem").write_text("-----BEGIN ")
        assert (await get(depth, admin))[0] == 200
        issue(tmp_path, "server", create_authority(tmp_path, "ca"))
        assert (await get(depth, admin))[0] == 200

        monkeypatch.setattr(metrics_server, "ANSWER_SECONDS", 0.2)
        monkeypatch.setattr(client.queue, "get_queue", lambda _: asyncio.Event().wait())
        assert (await get(depth, admin))[0] == 503

    monkeypatch.setattr(metric_values, "BACKLOG_SECONDS", 0)
    with service_account(plane, namespace, "controller") as kubeconfig:
        run(scenario)


def test_a_certificate_of_the_proxys_ca_needs_an_allowed_name():
    proxy = FrontProxy("", ["proxy"], ["x-remote-user"], [], ["x-remote-group"], [])
    headers = [("X-Remote-User", "a"), ("X-Remote-Group", "b"), ("X-Remote-Group", "c")]
    assert proxy.identify({"subject": [[("commonName", "proxy")]]}, headers)["groups"] == ["b", "c"]
    with pytest.raises(Unauthenticated):
        proxy.identify({"subject": [[("commonName", "kubelet")]]}, headers)


READER = """
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: [external.metrics.k8s.io], resources: [raftalloc_queue_depth], verbs: [list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader}
roleRef: {kind: Role, name: reader}
subjects: [{kind: User, name: alice}]
"""
