"""Run a real Prometheus, and check dashboards against it."""

import asyncio
import math
import re
import subprocess
from contextlib import asynccontextmanager, contextmanager

import httpx2
import yaml

from tests.deploy.shipped_files import PROMETHEUS
from tools.support.waiting import STALLED_S

VARIABLES = {"$job": "kubernetes-pods", "$__rate_interval": "1m"}


class Prometheus:
    def __init__(self, client: httpx2.AsyncClient) -> None:
        self._client = client

    async def get(self, path, **parameters):
        response = await self._client.get(f"/api/v1/{path}", params=parameters)
        assert response.is_success, (parameters, response.text)
        return response.json()["data"]

    async def query(self, expression):
        """Return the labels of each series that has a finite value."""
        result = (await self.get("query", query=expression))["result"]
        return [each["metric"] for each in result if math.isfinite(float(each["value"][1]))]

    async def wait_for_data(self, expressions, between=lambda: asyncio.sleep(0)):
        deadline = asyncio.get_running_loop().time() + STALLED_S
        while expressions := [each for each in expressions if not await self.query(each)]:
            assert asyncio.get_running_loop().time() < deadline, "\n".join(expressions)
            await between()
            await asyncio.sleep(0.5)


@contextmanager
def process(command, log):
    with log.open("w") as output, subprocess.Popen(command, stderr=output) as child:
        try:
            yield child
        finally:
            child.kill()


@asynccontextmanager
async def start_prometheus(executable, directory, cluster, port, targets, alertmanager_port=None):
    """Run the shipped configuration, with this cluster's addresses and shorter intervals."""
    config = yaml.safe_load((PROMETHEUS / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["rule_files"] = [str(PROMETHEUS / name) for name in config["rule_files"]]
    alertmanagers = [f"127.0.0.1:{alertmanager_port}"] if alertmanager_port else []
    config["alerting"]["alertmanagers"][0]["static_configs"] = [{"targets": alertmanagers}]
    config["scrape_configs"][0]["job_name"] = VARIABLES["$job"]
    config["scrape_configs"][0]["static_configs"] = [{"targets": targets}]
    # The token's path is relative, so the file lies as it does in a clone whose cluster is in `local`.
    path = directory / "deploy/prometheus/prometheus.yml"
    path.parent.mkdir(parents=True)
    (directory / "local").symlink_to(cluster.directory)
    path.write_text(yaml.safe_dump(config))
    command = [
        executable,
        f"--config.file={path}",
        f"--storage.tsdb.path={directory / 'tsdb'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    log = directory / "prometheus.log"
    with process(command, log) as child:
        async with httpx2.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=STALLED_S
        ) as client:
            while "Server is ready" not in log.read_text():
                assert child.poll() is None, log.read_text()
                await asyncio.sleep(0.1)
            yield Prometheus(client)


def interpolate(query):
    """Substitute variables as Grafana does when every filter is set to All."""
    return re.sub(r"\$\w+", lambda match: VARIABLES.get(match[0], ".*"), query)


async def check_dashboards(prometheus, documents, make_traffic):
    targets = [
        (interpolate(target["expr"]), target["legendFormat"])
        for document in documents
        for panel in document["panels"]
        for target in panel.get("targets", ())
    ]
    await prometheus.wait_for_data([query for query, _ in targets], make_traffic)
    for query, legend in targets:
        series = await prometheus.query(query)
        names = {
            tuple(each[label] for label in re.findall(r"{{(\w+)}}", legend)) for each in series
        }
        assert len(names) == len(series), f"{legend} does not tell the series of {query} apart"
    for document in documents:
        for variable in document["templating"]["list"][1:]:
            selector, label = re.fullmatch(
                r"label_values\((.+), (\w+)\)", variable["query"]
            ).groups()
            assert await prometheus.get(
                f"label/{label}/values", **{"match[]": interpolate(selector)}
            )
