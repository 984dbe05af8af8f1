"""Real replicas with certificates in cert-manager's layout: RSA, an intermediate and no CA key."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from typer.testing import CliRunner

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.errors import Unauthenticated
from raftalloc.server.main import EXIT_CONFIG, main
from tests.security.external_ca import Certificate, install, issue_ca, issue_leaf
from tests.server.support.calls import call_rpc
from tools.support.metrics import fetch_metrics

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.security.files import TlsFiles
    from tests.conftest import Run

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


class ExternalCluster:
    """A cluster whose certificates come from an intermediate CA."""

    def __init__(self, directory: Path) -> None:
        self.cluster = LocalCluster.create(directory, any_ports=True)
        self.root = issue_ca("root", key="rsa")
        self.intermediate = issue_ca("intermediate", self.root, key="rsa", days=300)
        self.issue_client("spiffe://mesh/ns/ops", "spiffe://raftalloc/local/client/local")

    def issue_client(self, *uris: str, file: str = "client") -> TlsFiles:
        return self._install(issue_leaf(self.intermediate, uris=uris), file)

    def issue_replicas(self, days: tuple[int, int]) -> dict[str, int]:
        """Replace every replica's certificate and return the expiry times."""
        expiry = {}
        for name in self.cluster.replica_ids:
            uri = f"spiffe://raftalloc/local/replica/{name}"
            leaf = issue_leaf(self.intermediate, uris=[uri], days=days)
            self._install(leaf, name)
            expiry[name] = leaf.not_after_s
        return expiry

    def check(self) -> int:
        return main(["--config", self.cluster.config.path, "--replica", "n1", "--check"])

    async def status_warnings(self) -> str:
        environment = {
            "RAFTALLOC_ENDPOINTS": ",".join(self.cluster.endpoints),
            "RAFTALLOC_TLS_DIRECTORY": self.cluster.config.tls.directory,
        }
        result = await asyncio.to_thread(CliRunner().invoke, app, ["status"], env=environment)
        assert result.exit_code == 0, result.output
        return result.stderr

    def exported_expiry(self) -> dict[str, float]:
        lines = fetch_metrics(self.cluster.config, "n1").splitlines()
        prefix = "raftalloc_certificate_expiry_timestamp_seconds{"
        return {n.split('"')[1]: float(n.split()[1]) for n in lines if n.startswith(prefix)}

    async def wait_all(self, condition: Callable[[admin_pb2.StatusResponse], bool]) -> None:
        while True:
            statuses = (await self.cluster.statuses()).values()
            if all(
                isinstance(each, admin_pb2.StatusResponse) and condition(each) for each in statuses
            ):
                return
            await asyncio.sleep(0.1)

    async def call_each_replica(self, tls: TlsFiles | None) -> None:
        """Make a call on a new connection, which followers must forward."""
        for endpoint in self.cluster.endpoints:
            transport = GrpcTransport(endpoint, tls)
            try:
                await call_rpc(transport, "Admin/ListReplicas", admin_pb2.ListReplicasRequest())
            finally:
                await transport.close()

    def _install(self, leaf: Certificate, file: str) -> TlsFiles:
        directory = Path(self.cluster.config.tls.directory)
        return install(directory, [leaf, self.intermediate], [self.root], file)


def test_a_cluster_serves_keeps_valid_certificates_and_reports_their_expiry(
    tmp_path: Path, run: Run, capsys: pytest.CaptureFixture[str]
):
    external = ExternalCluster(tmp_path)
    first = external.issue_replicas((-1, 10))
    assert external.check() == 0
    assert "the replica certificate expires in" in capsys.readouterr().err

    async def scenario() -> None:
        async with external.cluster as cluster:
            cluster.start()
            await cluster.wait_responsive()
            await cluster.wait_leader()
            await external.wait_all(lambda status: bool(status.leader_id))

            external.issue_replicas((-2, -1))
            assert external.check() == EXIT_CONFIG
            await external.wait_all(lambda status: "has expired" in status.certificate_problem)
            await external.call_each_replica(cluster.tls)
            ca_expiry = external.intermediate.not_after_s
            assert external.exported_expiry() == {"replica": first["n1"], "ca": ca_expiry}
            warnings = await external.status_warnings()
            assert "the replica certificate expires in 9 days" in warnings
            assert "n1: still using the previous certificates" in warnings
            assert "keeping the previous certificates" in cluster.log("n1").read_text()

            renewed = external.issue_replicas((-1, 90))
            await external.wait_all(
                lambda status: status.certificate_expires_ms == renewed[status.replica_id] * 1000
            )
            assert external.exported_expiry()["replica"] == renewed["n1"]
            warnings = await external.status_warnings()
            assert "expires" not in warnings
            assert "previous certificates" not in warnings

            foreign = external.issue_client("spiffe://mesh/local/client/a", file="foreign")
            with pytest.raises(Unauthenticated, match="URIs found: 'spiffe://mesh/local/client/a'"):
                await external.call_each_replica(foreign)

    run(scenario(), timeout=170)
