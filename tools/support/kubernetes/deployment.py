"""A raftalloc cluster and `raftalloc kubernetes` processes, for tests and the benchmark."""

import asyncio
import os
import re
import subprocess
import sys
from contextlib import aclosing, contextmanager, suppress

import httpx2
from prometheus_client.parser import text_string_to_metric_families

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.client.client import Client
from raftalloc.integrations.kubernetes.apiserver.api import Api, ApiError
from raftalloc.integrations.kubernetes.election.lease import LEASES
from raftalloc.integrations.kubernetes.model.naming import GATE
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.files import TlsFiles
from tools.support.certificates import now_s
from tools.support.kubernetes.plane import eventually
from tools.support.waiting import WAIT_TIMEOUT_S

GATES = [{"name": GATE}]
_ACQUIRED = re.compile(r"lease acquired.* identity=(\S+) lease=(\S+)/(\S+)")


class Controller:
    """A controller process. `source` is a release's package, to run instead of the working tree."""

    def __init__(self, kubeconfig, cluster, tls, arguments, source=None):
        (port,) = free_ports(1)
        self._kubeconfig = kubeconfig
        self.log = cluster.directory / f"controller-{port}.log"
        self._http = httpx2.Client(base_url=f"http://{HOST}:{port}", trust_env=False, timeout=30)
        environment = {
            "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
            "RAFTALLOC_TLS_CA": tls.ca,
            "RAFTALLOC_TLS_CERTIFICATE": tls.certificate,
            "RAFTALLOC_TLS_KEY": tls.key,
        }
        if source:
            environment |= {"PYTHONPATH": str(source), "PYTHONSAFEPATH": "1"}
        command = [sys.executable, "-m", "raftalloc.cli.main", "kubernetes", *arguments]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*command, "--kubeconfig", kubeconfig, "--http", f"{HOST}:{port}"],
                env=os.environ | environment, stdout=log, stderr=log,
            )  # fmt: skip

    def is_ready(self):
        assert self.process.poll() is None, self.log.read_text()
        with suppress(httpx2.TransportError):
            return self._http.get("/readyz").is_success

    def metric(self, name, *labels):
        families = text_string_to_metric_families(self._http.get("/metrics").text)
        samples = {(s.name, *s.labels.values()): s.value for f in families for s in f.samples}
        return samples[f"raftalloc_kubernetes_{name}", *labels]

    def kill(self):
        self.process.kill()
        self.process.wait()
        self._http.close()

    async def free_lease(self):
        """Release the Lease of a killed controller, so that a test need not wait for it to expire."""
        for identity, namespace, name in set(_ACQUIRED.findall(self.log.read_text())):
            async with aclosing(Api(self._kubeconfig)) as api:
                path = LEASES.path(namespace, name)
                with suppress(ApiError):
                    lease = await api.get(path)
                    if lease and lease["spec"]["holderIdentity"] == identity:
                        lease["spec"]["holderIdentity"] = ""
                        await api.replace(path, lease)


class Deployment:
    """Three replicas with TLS, an administrator's client, and the running controllers."""

    def __init__(self, cluster, run):
        self.cluster, self.run, self.controllers = cluster, run, []
        self.client = Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S)
        self._controller_tls = cluster.tls

    def use_principal(self, principal):
        """Give later controllers a certificate for `principal`."""
        directory, cluster_id = self.cluster.config.tls.directory, self.cluster.config.cluster_id
        CertificateAuthority(directory, cluster_id, now_s()).issue_client(principal)
        self._controller_tls = TlsFiles.of_client(directory, f"client-{principal}")

    def start_controller(self, kubeconfig, *arguments, source=None):
        controller = Controller(kubeconfig, self.cluster, self._controller_tls, arguments, source)
        self.controllers.append(controller)
        eventually(controller.is_ready)
        return controller

    def kill_controller(self):
        controller = self.controllers.pop()
        controller.kill()
        self.run(controller.free_lease())

    def allocations(self, namespace=""):
        """Return the live allocations and pending requests."""
        request = allocator_pb2.ListRequest(agent_type=namespace)
        return self.run(_collect(self.client.allocator.list_all(request)))

    def nodes(self):
        found = self.run(_collect(self.client.fleet.list_all_nodes()))
        return {node.node_id: node for node in found}

    def add_provider(self, name, **capacity):
        request = fleet_pb2.RegisterNodeRequest(
            node_id=name, provider=True, static=True, capacity=capacity
        )
        self.run(self.client.fleet.register_node(request))


async def _collect(items):
    return [each async for each in items]


@contextmanager
def deployment(directory):
    """Yield a `Deployment` without controllers. It has its own event loop."""
    cluster = LocalCluster.create(directory, any_ports=True)
    with asyncio.Runner() as runner:
        cluster.start()
        system = Deployment(cluster, runner.run)
        try:
            runner.run(cluster.wait_responsive())
            runner.run(cluster.wait_leader())
            yield system
        finally:
            while system.controllers:
                system.kill_controller()
            runner.run(system.client.close())
            runner.run(cluster.stop())
