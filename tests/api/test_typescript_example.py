"""The TypeScript example compiles, and holds resources safely as a scoped tenant of a real cluster."""

import asyncio
import itertools
import json
import os
import shutil
import signal
import subprocess
import threading
from collections import defaultdict
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.cli.replicas.ports import free_ports
from tests.doc_examples import code_blocks, read
from tests.marks import skip_or_fail
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/typescript"
GUIDE = EXAMPLE / "README.md"
SHORT_LEASE_MS = 3000


class Agent:
    """One call of `hold` in the driver."""

    def __init__(self, name, driver):
        self.name = name
        self.driver = driver
        self.events = defaultdict(list)

    def send(self, command, **options):
        print(json.dumps([self.name, command, options]), file=self.driver.stdin, flush=True)

    def wait(self, event, count=1):
        seen = self.events[event]
        asyncio.run(until(lambda: len(seen) >= count or self.events["end"] or self.driver.poll()))
        assert len(seen) >= count, self.events["end"]
        return seen[-1]

    def finish(self):
        self.send("finish")
        return self.wait("end")


def cli(cluster, line):
    result = CliRunner().invoke(app, [*line.split(), "--config", cluster.config.path])
    assert result.exit_code == 0, result.output
    return result.stdout.strip()


async def find_leader(cluster):
    try:
        await cluster.wait_responsive()
        return await cluster.wait_leader()
    finally:
        await cluster.close()


@pytest.fixture(scope="module")
def project(tmp_path_factory, program):
    """Type-check and compile a copy of the example, with the guide's snippets."""
    packages = Path(os.environ.get("NODE_PATH", "node_modules")).absolute()
    if not (packages / "typescript").is_dir():
        skip_or_fail("the npm package typescript is not on NODE_PATH; see .ci/install.sh")
    project = tmp_path_factory.mktemp("typescript")
    driver = Path(__file__).with_name("typescript_driver.mjs")
    for path in [*EXAMPLE.glob("*.ts"), *EXAMPLE.glob("*.json"), driver]:
        shutil.copy(path, project)
    for number, code in enumerate(code_blocks(GUIDE, "ts")):
        (project / f"guide{number}.ts").write_text(code)
    (project / "node_modules").symlink_to(packages)  # `import` ignores NODE_PATH.
    (project / "protos").symlink_to(ROOT / "protos")
    subprocess.run([program("node"), packages / "typescript/bin/tsc"], cwd=project, check=True)
    return project


@pytest.fixture(scope="module")
def cluster(project):
    directory = project / "local"
    path = Path(LocalCluster.create(directory, any_ports=True).config.path)
    for number, port in enumerate(free_ports(3), 1):
        header = f"[replicas.n{number}]\n"
        path.write_text(read(path).replace(header, f'{header}token_grpc = "127.0.0.1:{port}"\n'))
    cluster = LocalCluster.from_config(directory, path)
    try:
        cluster.start()
        asyncio.run(find_leader(cluster))
        cli(cluster, "node register box cpu=4 memory=8 disk.nvme=8 browser=1")
        cli(cluster, "node register spare cpu=4 --attribute zone=eu --attribute generation=3")
        cli(cluster, "quota set team browser=3")
        cli(cluster, f"invite bob --role agent --scope team --output {project}/bob.invite")
        yield cluster
    finally:
        asyncio.run(cluster.stop())


@pytest.fixture(scope="module")
def admin(cluster):
    with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:
        yield manager


@pytest.fixture(scope="module")
def invitation(project, cluster):
    return json.loads(read(project / "bob.invite"))


@pytest.fixture(scope="module")
def token(cluster, invitation):
    return {
        "endpoints": [str(replica.token_grpc) for replica in cluster.config.replicas],
        "ca": invitation["ca"],
        "token": cli(cluster, "auth token create bob"),
    }


@pytest.fixture(scope="module")
def hold(program, project, invitation):
    """Return a function that starts an agent, which by default requests the only browser."""
    agents = {}
    names = (f"worker-7d9f8c6b5-x{number}" for number in itertools.count())

    def start(access=invitation, fault=None, **request):
        agent = Agent(next(names), driver)
        agents[agent.name] = agent
        request.setdefault("resources", {"browser": 1})
        agent.send("start", access=access, fault=fault, request=request)
        return agent

    def read_events():
        for name, event, value in map(json.loads, driver.stdout):
            agents[name].events[event].append(value)

    command = [program("node"), "typescript_driver.mjs"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=project, stdin=pipe, stdout=pipe, text=True) as driver:
        reader = threading.Thread(target=read_events)
        reader.start()
        yield start
        driver.kill()
        reader.join()


@pytest.fixture
def holder(hold):
    agent = hold()
    agent.wait("work")
    yield agent
    agent.finish()


def test_guide_shows_the_example():
    assert read(EXAMPLE / "agent.ts") in code_blocks(GUIDE, "ts")


def test_ci_installs_the_versions_of_the_example():
    package = json.loads(read(EXAMPLE / "package.json"))
    for name, version in (package["dependencies"] | package["devDependencies"]).items():
        assert f"{name}@{version}" in read(ROOT / ".ci/install.sh").split()


def test_example_runs_and_exits(program, project, admin):
    command = [program("node"), "dist/agent.js", "bob.invite"]
    output = subprocess.check_output(
        command, cwd=project, stderr=subprocess.STDOUT, text=True, timeout=WAIT_TIMEOUT_S
    )
    assert output == "holding a browser on box\n"
    assert admin.allocations_of("crawler-0") == []


def test_amounts_are_in_whole_units(hold):
    agent = hold(resources={"cpu": 1.001, "memory": 2, "disk.nvme": 0.5, "browser": 2 / 3})
    granted = agent.wait("work")["resources"]
    assert agent.finish() == "OK"
    assert granted == {"cpu": "1001", "memory": "2048", "disk.nvme": "512", "browser": "666"}


def test_workflow_duration_and_constraints_reach_the_cluster(hold, admin):
    constraints = {"zone": ["eu", "us"], "generation": ">=3", "rack": "!=a,b"}
    agent = hold(resources={"cpu": 1}, workflowId="w", duration="1h30m", constraints=constraints)
    grant = agent.wait("work")
    assert agent.finish() == "OK"
    assert (grant["workflow_id"], grant["node_id"]) == ("w", "spare")
    assert int(grant["ends_ms"]) - int(grant["granted_ms"]) == 5_400_000


def test_a_reservation_is_found_by_name_or_id(hold, cluster):
    cli(cluster, "reservation create w cpu=1 --name mine --type team --start now --duration 1h")
    named = hold(resources={"cpu": 0.5}, reservation="mine")
    number = int(named.wait("work")["reservation_id"])
    numbered = hold(resources={"cpu": 0.5}, reservation=number)
    assert int(numbered.wait("work")["reservation_id"]) == number > 0
    assert named.finish() == numbered.finish() == "OK"
    cli(cluster, f"reservation cancel {number}")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        pytest.param({"waitMs": 0}, "NO_CAPACITY", marks=pytest.mark.heavy),
        ({"waitMs": 100}, "NOT_GRANTED"),
        pytest.param({"priority": "CRITICAL"}, "PERMISSION_DENIED", marks=pytest.mark.heavy),
        pytest.param({"resources": {"cpu": -1}}, "resources.cpu must be", marks=pytest.mark.heavy),
        ({"workflow": "w"}, "workflow is not an option"),
        ({"duration": 600}, "duration must be"),
        ({"constraints": ["zone=eu"]}, "constraints must be"),
        pytest.param({"leaseMs": 0}, "leaseMs must be", marks=pytest.mark.heavy),
    ],
)
def test_failed_request_does_not_stay_queued(hold, holder, admin, options, error):
    assert hold(**options).wait("end").startswith(error)
    assert admin.list_queue() == []


@pytest.mark.heavy
def test_wrong_token_is_reported(hold, token):
    assert hold(token | {"token": "wrong"}).wait("end") == "UNAUTHENTICATED"


@pytest.mark.parametrize("method", ["Allocator.Allocate", "Allocator.Release"])
def test_retry_after_a_lost_reply_takes_effect_once(hold, admin, method):
    agent = hold(resources={"cpu": 1}, fault={"dropReply": method})
    assert agent.finish() == "OK"
    assert admin.allocations_of(agent.name) == []


def test_abort_withdraws_a_waiter(hold, holder, admin):
    waiter = hold()
    waiter.wait("Allocator.Allocate")
    waiter.send("abort")
    assert waiter.wait("end") == "ABORTED"
    assert admin.list_queue() == []


@pytest.mark.parametrize(
    ("method", "kind"), [("Allocator.Allocate", "cpu"), ("Notices.WaitForGrant", "browser")]
)
def test_abort_releases_a_grant_whose_reply_was_lost(hold, holder, admin, method, kind):
    agent = hold(resources={kind: 1}, fault={"dropReply": method, "abort": True})
    agent.wait("Allocator.Allocate")
    holder.finish()
    assert agent.wait("end") == "ABORTED"
    assert not agent.events["work"]
    assert admin.allocations_of(agent.name) == []


def test_leases_outlast_their_ttl_while_waiting_and_while_aborted_work_stops(hold):
    stopping = hold(leaseMs=SHORT_LEASE_MS)
    stopping.wait("work")
    stopping.send("abort")
    waiter = hold(leaseMs=SHORT_LEASE_MS)
    waiter.wait("Allocator.RenewWait", count=4)
    assert not waiter.events["work"]
    assert stopping.finish() == "ABORTED"
    assert waiter.finish() == "OK"


def test_termination_aborts_the_signal(holder, admin):
    admin.terminate(int(holder.wait("work")["id"]), reason="test")
    holder.wait("signal")
    assert holder.finish() in ("TERMINATED", "LOST")  # A poll that starts late gets no reason.


@pytest.mark.heavy
def test_preemption_notice_aborts_the_signal(hold, holder, cluster):
    cli(cluster, "queue set --preemption lower_priority --grace 10m --min-run 0s")
    urgent = hold(priority="HIGH", waitMs=1e18)  # The wait must exceed the grace period.
    holder.wait("signal")
    assert not urgent.events["work"]
    assert holder.finish() == "PREEMPTED"
    assert urgent.finish() == "OK"


@pytest.mark.heavy
def test_migration_aborts_the_signal_and_releases_the_replacement(hold, admin):
    agent = hold(resources={"cpu": 1})
    admin.migrate(int(agent.wait("work")["id"]))
    agent.wait("signal")
    assert agent.finish() == "MIGRATED"
    assert admin.allocations_of(agent.name) == []


@pytest.mark.heavy
def test_signal_precedes_an_end_that_the_quota_imposes(hold, cluster):
    cli(cluster, "quota set brief cpu=1 --parent team --max-duration 6s")
    agent = hold(resources={"cpu": 1}, quota="brief")
    ends_ms = int(agent.wait("work")["ends_ms"])
    assert agent.wait("signal")["at_ms"] < ends_ms
    assert agent.finish() == "LEASE_UNCONFIRMED"


def test_signal_precedes_the_expiry_when_the_cluster_is_silent(hold, cluster):
    agent = hold(resources={"cpu": 1}, leaseMs=2 * SHORT_LEASE_MS)
    agent.wait("work")
    try:
        for replica in cluster.replica_ids:
            cluster.signal(replica, signal.SIGSTOP)
        aborted_ms = agent.wait("signal")["at_ms"]
        confirmed = agent.wait("Allocator.Renew")["allocation"]
    finally:
        for replica in cluster.replica_ids:
            cluster.signal(replica, signal.SIGCONT)
    assert aborted_ms < int(confirmed["expires_ms"])
    assert agent.finish() == "LEASE_UNCONFIRMED"


def test_holder_and_two_waiters_survive_the_leader(hold, cluster, admin, invitation, token):
    leader = asyncio.run(find_leader(cluster))

    def start_through(access, places_after_leader):
        first = (cluster.replica_ids.index(leader) + places_after_leader) % 3
        endpoints = access["endpoints"]
        agent = hold(access | {"endpoints": endpoints[first:] + endpoints[:first]}, leaseMs=12_000)
        agent.wait("Allocator.CloseSession")
        return agent

    agents = [start_through(invitation, 0), start_through(invitation, 1), start_through(token, 0)]
    holder = agents[0]
    holder.wait("work")
    asyncio.run(cluster.kill(leader))
    holder.wait("Allocator.Renew", count=len(holder.events["Allocator.Renew"]) + 1)

    for turn, agent in enumerate(agents, 1):
        agent.wait("work")
        assert len(admin.list_queue()) == len(agents) - turn
        assert agent.finish() == "OK"
        assert admin.allocations_of(agent.name) == []
