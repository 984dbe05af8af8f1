"""The Node.js program of the API guide works against a real replica."""

import asyncio
import os
import re
import subprocess
from pathlib import Path

import pytest

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from tests.marks import skip_or_fail
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROOT = Path(__file__).parents[2]


@pytest.fixture
def project(tmp_path):
    packages = Path(os.environ.get("NODE_PATH", "node_modules")).absolute()
    if not (packages / "@grpc").is_dir():
        skip_or_fail("the npm package @grpc/grpc-js is not on NODE_PATH; see .ci/install.sh")
    (tmp_path / "node_modules").symlink_to(packages)  # `import` ignores NODE_PATH.
    (tmp_path / "protos").symlink_to(ROOT / "protos")
    return tmp_path


@pytest.fixture
def cluster(project):
    cluster = LocalCluster.create(project / "local", replicas=1, any_ports=True)
    cluster.start()
    yield cluster
    asyncio.run(cluster.stop())


def test_program_waits_for_a_core_and_releases_it(program, project, cluster):
    guide = (ROOT / "docs/api.md").read_text(encoding="utf-8")
    (code,) = re.findall(r"```js\n(.*?)```", guide, re.DOTALL)
    port = cluster.endpoints[0].rpartition(":")[2]
    (project / "agent.mjs").write_text(code.replace("7001", port))

    with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:
        manager.register_node("box", {"cpu": 1})
        blocker = manager.acquire(cpu=1, agent_id="blocker", priority="critical")
        with subprocess.Popen([program("node"), "agent.mjs"], cwd=project) as agent, blocker:
            asyncio.run(until(lambda: manager.get_utilization_metrics().waiting_requests))
        assert agent.returncode == 0
        assert manager.allocations_of("a1") == []
