"""One instance of the controller acts at a time, on a real API server."""

import asyncio
import signal
import socket
import time
from collections import Counter
from contextlib import ExitStack, aclosing, asynccontextmanager, closing
from urllib.parse import urlsplit

import pytest

from raftalloc.integrations.kubernetes.apiserver.api import Api, ApiError
from raftalloc.integrations.kubernetes.election import lease
from tests.integrations.kubernetes.jobs import finish, job_status, queue_job, terminating
from tests.integrations.kubernetes.site import Site
from tools.support.kubernetes.deployment import deployment
from tools.support.kubernetes.plane import eventually
from tools.support.namespaces import Forward
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

LEASE = lease.lease_name("test")


class Route:
    """A kubeconfig whose connections to the API server can be cut."""

    def __init__(self, plane, namespace):
        self._url = urlsplit(plane.url)
        self._sockets = []
        self.is_cut = False
        self._forward = Forward(self._connect)
        self.close = self._forward.close
        server = f"https://{self._forward.address}"
        name = f"{namespace}-{urlsplit(server).port}"
        self.kubeconfig = plane.write_kubeconfig(name, plane.token, server, namespace)

    def _connect(self):
        if self.is_cut:
            raise ConnectionRefusedError
        self._sockets.append(socket.create_connection((self._url.hostname, self._url.port)))
        return self._sockets[-1]

    def cut(self):
        self.is_cut = True
        for each in self._sockets:
            if each.fileno() >= 0:
                each.shutdown(socket.SHUT_RDWR)


class Instances:
    """Elections in this process. `log` has each start and stop of their work, in order."""

    def __init__(self, kubeconfig):
        self.kubeconfig, self.log = kubeconfig, []

    @asynccontextmanager
    async def run(self, name, lease_name=LEASE, kubeconfig=None, *, is_refused=False):
        async def act():
            self.log.append(f"{name} starts")
            try:
                await asyncio.Event().wait()
            finally:
                self.log.append(f"{name} stops")

        async with aclosing(Api(kubeconfig or self.kubeconfig)) as api:
            election = lease.Election(api, lease_name)
            task = asyncio.create_task(election.run(act))
            try:
                if is_refused:
                    await until(lambda: "cannot use" in election.problem)
                else:
                    await until(lambda: f"{name} starts" in self.log or not election.problem)
                yield election
            finally:
                assert not task.done(), task.exception()
                task.cancel()
                await asyncio.wait([task])


async def until(condition):
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - the conditions have no events
            await asyncio.sleep(0.02)


@pytest.fixture
def instances(plane, namespace, monkeypatch):
    monkeypatch.setattr(lease, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(lease, "RENEW_SECONDS", 0.1)
    return Instances(plane.write_kubeconfig(namespace, plane.token, namespace=namespace))


def test_standby_takes_over_a_released_lease_without_awaiting_its_expiry(instances, monkeypatch):
    monkeypatch.setattr(lease, "LEASE_SECONDS", 3600)

    async def scenario():
        first = instances.run("a")
        await first.__aenter__()
        async with instances.run("b"):
            assert instances.log == ["a starts"]
            await first.__aexit__(None, None, None)
            await until(lambda: "b starts" in instances.log)

    asyncio.run(scenario())
    assert instances.log == ["a starts", "a stops", "b starts", "b stops"]


def test_holder_that_is_cut_off_stops_before_the_standby_starts(
    instances, plane, namespace, monkeypatch
):
    monkeypatch.setattr(lease, "LEASE_SECONDS", 3)
    monkeypatch.setattr(lease, "RENEW_DEADLINE_SECONDS", 2)

    async def scenario(route):
        async with instances.run("a", kubeconfig=route.kubeconfig) as first, instances.run("b"):
            route.cut()
            await until(lambda: "b starts" in instances.log)
            route.is_cut = False
            await until(lambda: not first.problem)
            assert instances.log[:3] == ["a starts", "a stops", "b starts"]

    with closing(Route(plane, namespace)) as route:
        asyncio.run(scenario(route))


def test_paused_holder_sends_nothing_and_starts_afresh(instances, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_DEADLINE_SECONDS", 2)

    async def scenario():
        async with (
            instances.run("a") as election,
            aclosing(Api(instances.kubeconfig, election.may_act)) as api,
        ):
            time.sleep(2)  # noqa: ASYNC251 - no timer may run meanwhile
            with pytest.raises(ApiError, match="not sent"):
                await api.get("version")
            await until(lambda: len(instances.log) >= 3)
            assert instances.log[:3] == ["a starts", "a stops", "a starts"]

    asyncio.run(scenario())


def test_holder_stops_once_the_lease_names_another(instances, plane, namespace, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_DEADLINE_SECONDS", 3600)

    async def scenario():
        async with instances.run("a") as election:
            plane.patch(lease.LEASES.path(namespace, LEASE), {"spec": {"holderIdentity": "b"}})
            await until(lambda: "a stops" in instances.log)
            assert not election.may_act()

    asyncio.run(scenario())
    assert plane.get(lease.LEASES.path(namespace, LEASE))["spec"]["holderIdentity"] == "b"


def test_deleted_lease_stays_with_its_holder(instances, plane, namespace, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_SECONDS", 1)
    path = lease.LEASES.path(namespace, LEASE)

    async def scenario():
        async with instances.run("a"), instances.run("b"):
            holder = plane.get(path)["spec"]["holderIdentity"]
            plane.delete(path)
            await until(lambda: plane.get(path))
            assert plane.get(path)["spec"]["holderIdentity"] == holder

    asyncio.run(scenario())


def test_controllers_of_different_clusters_both_act(instances):
    async def scenario():
        async with instances.run("a"), instances.run("b", lease.lease_name("Another cluster")):
            assert instances.log == ["a starts", "b starts"]

    asyncio.run(scenario())


def test_instances_whose_role_lacks_leases_wait_for_it_and_then_elect_one(
    instances, plane, namespace
):
    options = {"kubeconfig": plane.service_account_kubeconfig(namespace, "default")}

    def allow_leases():
        create = "kubectl", "-n", namespace, "create"
        resource = "--resource=leases.coordination.k8s.io"
        plane.run(*create, "role", "leases", "--verb=get,create,update", resource)
        account = f"--serviceaccount={namespace}:default"
        plane.run(*create, "rolebinding", "leases", "--role=leases", account)

    async def scenario():
        async with (
            instances.run("a", is_refused=True, **options) as first,
            instances.run("b", is_refused=True, **options) as second,
        ):
            assert "allow get, create and update on leases.coordination.k8s.io" in first.problem
            assert (instances.log, first.may_act(), second.may_act()) == ([], False, False)
            await asyncio.to_thread(allow_leases)
            await until(lambda: instances.log and not (first.problem and second.problem))
            assert len(instances.log) == 1
            assert first.may_act() != second.may_act()

    asyncio.run(scenario())


def test_instance_whose_namespace_is_missing_names_it(instances, plane):
    kubeconfig = plane.write_kubeconfig("missing", plane.token, namespace="missing")

    async def scenario():
        async with instances.run("a", kubeconfig=kubeconfig, is_refused=True) as election:
            assert "create the namespace missing" in election.problem

    asyncio.run(scenario())
    assert instances.log == []


def test_requests_of_three_seconds_let_one_instance_start_keep_acting_and_hand_over(
    plane, namespace, monkeypatch
):
    instances = Instances(plane.write_kubeconfig(namespace, plane.token, namespace=namespace))
    send = Api._send_once

    async def send_slowly(*arguments, **options):
        response = await send(*arguments, **options)
        await asyncio.sleep(3)
        return response

    monkeypatch.setattr(Api, "_send_once", send_slowly)

    async def scenario():
        async with instances.run("a") as election, instances.run("b"):
            await asyncio.sleep(lease.LEASE_SECONDS)
            assert (instances.log, election.may_act()) == (["a starts"], True)

    asyncio.run(scenario())
    assert plane.get(lease.LEASES.path(namespace, LEASE))["spec"]["holderIdentity"] == ""


def is_acting(controller):
    return controller.metric("nodes") > 0


class Workload:
    """Jobs whose pods succeed as soon as they are bound."""

    def __init__(self, site, completions):
        self.site, self.jobs = site, [f"job-{number}" for number in range(completions // 25)]
        for name in self.jobs:
            queue_job(site, name, 3, completions=25)

    def advance(self):
        """Return the number of completions."""
        finish(self.site)
        self.site.remove(*terminating(self.site))
        return sum(job_status(self.site, name).get("succeeded", 0) for name in self.jobs)

    def run(self, count):
        """Run until `count` more pods have succeeded, or all."""
        done = self.advance()
        for target in range(done + 1, min(done + count, 25 * len(self.jobs)) + 1):
            if done < target:
                done = eventually(lambda target=target: (n := self.advance()) >= target and n)

    def count_disruptions(self):
        events = self.site.plane.get(f"{self.site.path}/events")["items"]
        reasons = Counter(event["reason"] for event in events)
        return {name: reasons[name] for name in ("Evicted", "Requeued") if reasons[name]}


@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_two_instances_evict_nothing_in_500_completions_with_every_fault(
    plane, namespace, tmp_path, record_property
):
    def find_roles():
        eventually(lambda: sum(map(is_acting, system.controllers)) == 1)
        return sorted(system.controllers, key=is_acting, reverse=True)

    def start():
        route = cleanup.enter_context(closing(Route(plane, namespace)))
        routes[system.start_controller(route.kubeconfig)] = route

    def await_takeover(fault, standby):
        ungated = standby.metric("actions_total", "ungated")
        started = time.perf_counter()
        eventually(
            lambda: workload.advance() and standby.metric("actions_total", "ungated") > ungated
        )
        record_property(f"seconds_after_{fault}", round(time.perf_counter() - started, 1))

    routes = {}
    with ExitStack() as cleanup, deployment(tmp_path) as system:
        start()
        start()
        site = Site(plane, system, namespace)
        cleanup.callback(plane.delete, f"api/v1/nodes/{site.add_node(cpu=9)}")
        workload = Workload(site, 500)
        workload.run(60)

        for fault in (signal.SIGKILL, signal.SIGTERM):
            active, standby = find_roles()
            active.process.send_signal(fault)
            await_takeover(fault.name, standby)
            system.controllers.remove(active)
            active.kill()
            start()
            workload.run(60)

        active, standby = find_roles()
        active.process.send_signal(signal.SIGSTOP)
        await_takeover("SIGSTOP", standby)
        workload.run(20)
        active.process.send_signal(signal.SIGCONT)
        workload.run(40)

        assert find_roles() == [standby, active]
        routes[standby].cut()
        await_takeover("cut", active)
        assert not is_acting(standby)
        workload.run(20)
        routes[standby].is_cut = False
        workload.run(500)

        assert workload.advance() == 500
        assert not workload.count_disruptions()
        assert all(controller.is_ready() for controller in system.controllers)
        eventually(lambda: not site.allocations())
    for log in system.cluster.directory.glob("controller-*.log"):
        assert "Traceback" not in log.read_text()
