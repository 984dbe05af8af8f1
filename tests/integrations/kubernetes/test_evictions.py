"""Throttling, disruption budgets and the Job finalizer, against a scripted API server on loopback."""

import asyncio
import json
from contextlib import aclosing, asynccontextmanager
from types import SimpleNamespace

import pytest
from aiohttp import web

from raftalloc.cli.replicas.ports import HOST
from raftalloc.integrations.kubernetes.apiserver import api as api_module
from raftalloc.integrations.kubernetes.apiserver.api import ATTEMPTS_MAX, Api, ApiError
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.pods import project_pod
from raftalloc.integrations.kubernetes.placement.disruption import Disruptions
from raftalloc.integrations.kubernetes.writes import pod_actions


def throttled():
    return web.Response(status=429, text="Too many requests", headers={"Retry-After": "7"})


def refused_by_budget():
    causes = [{"reason": "DisruptionBudget", "message": "It is still being processed."}]
    body = {"message": "Cannot evict pod.", "details": {"causes": causes}}
    return web.json_response(body, status=429, headers={"Retry-After": "10"})


def refused_by_webhook():
    return web.json_response({"message": 'admission webhook "a" denied the request'}, status=429)


def allowed():
    return web.json_response({})


class Server:
    """Has pods and budgets. It answers evictions from a script, and then allows them."""

    def __init__(self, *evictions, budgets=()):
        self.evictions = list(evictions)
        self.budgets = budgets
        self.bodies = {}
        self.patches = []

    def add_pod(self, name, app="a", *, phase="Running", is_ready=True, is_tracked=True):
        names = {"namespace": "team", "name": name, "uid": name, "resourceVersion": "1"}
        metadata = {"creationTimestamp": "", "labels": {"app": app}, "annotations": {}}
        self.bodies[name] = {
            "metadata": names | metadata | {"finalizers": [naming.JOB_FINALIZER] * is_tracked},
            "spec": {"nodeName": "node", "containers": []},
            "status": {"phase": phase, "conditions": [{"type": "Ready", "status": str(is_ready)}]},
        }
        return project_pod(self.bodies[name], "test")

    async def handle(self, request):
        name = request.path.rpartition("/")[2]
        if name == "eviction":
            return (self.evictions.pop(0) if self.evictions else allowed)()
        if name == "poddisruptionbudgets":
            if self.budgets is None:
                return web.json_response({"message": "forbidden"}, status=403)
            return web.json_response({"metadata": {}, "items": self.budgets})
        if request.method == "PATCH":
            change = (await request.json())["metadata"]
            self.patches.append(change)
            self.bodies[name]["metadata"]["finalizers"] = change.get("finalizers", [])
        return web.json_response(self.bodies[name])


@pytest.fixture
def delays(monkeypatch):
    """The seconds for which the client has been asked to wait. It does not."""
    recorded = []

    async def sleep(seconds):
        recorded.append(seconds)

    monkeypatch.setattr(
        api_module, "asyncio", SimpleNamespace(sleep=sleep, Semaphore=asyncio.Semaphore)
    )
    return recorded


@pytest.fixture
def call(run, tmp_path, delays):
    """Return a function that runs `action(api)` against a `Server`."""

    @asynccontextmanager
    async def serving(server):
        runner = web.ServerRunner(web.Server(server.handle))
        await runner.setup()
        try:
            await web.TCPSite(runner, HOST, 0).start()
            yield f"http://{HOST}:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()

    async def scenario(server, action):
        async with serving(server) as url:
            config = {
                "clusters": [{"name": "c", "cluster": {"server": url}}],
                "users": [{"name": "u", "user": {"token": "t"}}],
                "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
                "current-context": "x",
            }
            (tmp_path / "kubeconfig").write_text(json.dumps(config))
            async with aclosing(Api(tmp_path / "kubeconfig")) as api:
                return await action(api)

    return lambda server, action: run(scenario(server, action))


def find_refusals(pods):
    return lambda api: Disruptions(SimpleNamespace(api=api), members=None).find_refusals(pods)


def budget(selector, disruptions):
    status = {"disruptionsAllowed": disruptions}
    return {"metadata": {"name": "keep"}, "spec": {"selector": selector}, "status": status}


def test_throttled_request_is_repeated_after_the_given_delay(call, delays):
    server = Server(throttled, throttled)
    assert call(server, find_refusals([server.add_pod("a")])) == {}
    assert delays == [7, 7]


def test_lasting_throttling_is_an_error_and_not_a_refusal(call, delays):
    server = Server(*[throttled] * ATTEMPTS_MAX)
    with pytest.raises(ApiError) as raised:
        call(server, find_refusals([server.add_pod("a")]))
    assert raised.value.is_transient
    assert delays == [7] * ATTEMPTS_MAX


@pytest.mark.parametrize("refusal", [refused_by_budget, refused_by_webhook])
def test_refusal_with_status_429_is_not_repeated(call, delays, refusal):
    server = Server(refusal)
    assert call(server, find_refusals([server.add_pod("a")])).keys() == {"a"}
    assert delays == []


@pytest.mark.parametrize(
    ("budgets", "refused"),
    [
        ([budget({"matchLabels": {"app": "a"}}, 2)], set()),
        ([budget({"matchLabels": {"app": "a"}}, 1)], {"a2"}),
        ([budget({}, 1)], {"a2", "b"}),
        ([budget(None, 0)], set()),
        (None, set()),
    ],
    ids=["enough", "too-few", "empty-selector", "no-selector", "forbidden"],
)
def test_ready_victims_are_counted_together_against_a_budget(call, budgets, refused):
    server = Server(budgets=budgets)
    pods = [server.add_pod("a1"), server.add_pod("a2"), server.add_pod("b", "b")]
    pods.append(server.add_pod("unready", is_ready=False))
    assert call(server, find_refusals(pods)).keys() == refused


def test_pod_is_tracked_again_if_its_eviction_is_refused_after_the_dry_run(call):
    server = Server(allowed, refused_by_budget)
    pod = server.add_pod("a")
    with pytest.raises(ApiError, match="Cannot evict"):
        call(server, lambda api: pod_actions.evict_untracked(api, pod))
    assert len(server.patches) == 2
    assert server.bodies["a"]["metadata"]["finalizers"] == [naming.JOB_FINALIZER]


def test_victim_that_has_just_succeeded_stays_tracked(call):
    server = Server()
    pod = server.add_pod("a")
    server.add_pod("a", phase="Succeeded")
    assert not call(server, lambda api: pod_actions.evict_untracked(api, pod))
    assert server.patches == []


@pytest.mark.parametrize("is_marked", [False, True])
def test_success_is_tracked_again_only_if_the_controller_untracked_it(call, is_marked):
    server = Server()
    pod = server.add_pod("a")
    server.add_pod("a", phase="Succeeded", is_tracked=False)
    if is_marked:
        server.bodies["a"]["metadata"]["annotations"][naming.UNTRACKED_ANNOTATION] = "true"
    call(server, lambda api: pod_actions.track(api, pod))
    assert len(server.patches) == is_marked
