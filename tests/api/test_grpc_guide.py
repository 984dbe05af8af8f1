"""The examples of the guide for other languages hold a lease as a scoped tenant of real replicas."""

import asyncio
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from tests.cluster.support import COMMAND
from tests.doc_examples import find_example, read
from tools.support.namespaces import Network
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/grpc_agent.py"
GUIDE = ROOT / "docs/guides/grpc.md"
USAGE = find_example(GUIDE, "sh", "grpc_agent.py")
GENERATE = find_example(GUIDE, "sh", "protoc")
*SET_UP, RUN = (shlex.split(line)[1:] for line in USAGE.splitlines())
REPLICAS = ("n1", "n2", "n3")
LEASE_S = 15
DEBIAN_GO_LIBRARIES = "/usr/share/gocode"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = LocalCluster.create(tmp_path_factory.mktemp("guide"), replicas=1, any_ports=True)
    cluster.start()
    try:
        with pytest.MonkeyPatch.context() as patch, connect(cluster):
            patch.chdir(cluster.directory)
            for arguments in SET_UP:
                result = CliRunner().invoke(app, [*arguments, "--config", cluster.config.path])
                assert result.exit_code == 0, result.output
        yield cluster
    finally:
        asyncio.run(cluster.stop())


def connect(cluster):
    return SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S)


def start_example(cluster):
    script, invitation, _ = RUN
    command = [sys.executable, ROOT / script, cluster.directory / invitation, "0"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_example_waits_holds_and_releases(cluster):
    with connect(cluster) as manager:
        with manager.acquire(browser=1):
            agent = start_example(cluster)
            assert agent.stdout.readline() == "waiting at position 1\n"
        output, errors = agent.communicate(timeout=WAIT_TIMEOUT_S)
        assert output.endswith("released\n"), errors
        assert manager.acquire(browser=1)


def test_terminated_example_withdraws_its_request(cluster):
    with connect(cluster) as manager, manager.acquire(browser=1):
        agent = start_example(cluster)
        agent.stdout.readline()
        agent.terminate()
        agent.communicate(timeout=WAIT_TIMEOUT_S)
        assert not manager.list_queue()


def test_every_proto_names_the_same_go_package():
    option = 'option go_package = "raftalloc/api/v1;raftallocv1";'
    assert [path for path in (ROOT / "protos").rglob("*.proto") if option not in read(path)] == []


@pytest.mark.heavy
@pytest.mark.timeout(400)
def test_go_program_gets_and_releases_a_grant(cluster, tmp_path):
    """Build with Debian's packages.

    They are golang-go, golang-google-grpc-dev, golang-github-golang-protobuf-1-5-dev, protoc-gen-go,
    protoc-gen-go-grpc, protobuf-compiler and libprotobuf-dev.
    """
    if not all(map(shutil.which, ("go", "protoc", "protoc-gen-go", "protoc-gen-go-grpc"))):
        pytest.skip("Go or its generators are not installed")
    source = tmp_path / "src"
    shutil.copytree(ROOT / "protos", source / "protos")
    subprocess.run(["sh", "-c", GENERATE], cwd=source, check=True)
    variables = {"GO111MODULE": "off", "GOPATH": f"{tmp_path}:{DEBIAN_GO_LIBRARIES}"}
    command = ["go", "run", ROOT / "examples/go/main.go", cluster.directory / RUN[1]]
    output = subprocess.check_output(command, env=os.environ | variables, text=True)
    assert output.endswith("released\n")
    with connect(cluster) as manager:
        assert not manager.allocations_of("crawler-0", keep_alive=False)


class Site:
    """Three replicas and an application, each on a host of its own."""

    def __init__(self, network, directory):
        self.network = network
        self.directory = directory
        self.config = directory / "cluster.toml"
        self.config.write_text(
            '[cluster]\nid = "guide"\n[storage]\ndata_dir = "data"\n'
            + "".join(
                f'[replicas.{name}]\ngrpc = "{name}:7001"\nraft = "{name}:7101"\nhttp = "127.0.0.1:7201"\n'
                for name in REPLICAS
            )
        )
        self.command("certs", "init")
        self.command("certs", "issue", "--san", "raftalloc.example.com")
        self.replicas = {}
        for name in REPLICAS:
            self.start_replica(name)
        self.wait_for_leader()
        for arguments in SET_UP:
            self.command(*arguments)

    def start_replica(self, name):
        program = (sys.executable, "-m", "raftalloc.server.start", "--config", self.config)
        with (self.directory / f"{name}.log").open("ab") as log:
            host = self.network[name]
            self.replicas[name] = host.start(*program, "--replica", name, stdout=log, stderr=log)

    def command(self, *arguments, check=True):
        command = (*COMMAND, *arguments, "--config", self.config)
        return self.network["app"].run(*command, cwd=self.directory, check=check)

    def wait_for_leader(self):
        """Wait until every replica is up, and return the leader."""
        deadline = time.perf_counter() + WAIT_TIMEOUT_S
        while (status := self.command("status", "--json", check=False)).returncode or (
            json.loads(status.stdout)["replicas_up"] < len(REPLICAS)
        ):
            assert time.perf_counter() < deadline
            time.sleep(0.5)
        return json.loads(status.stdout)["leader"]

    def first_follower(self):
        """Return the follower that a default channel would prefer."""
        leader = self.wait_for_leader()
        return next(name for name in REPLICAS if name != leader)

    def start_example(self, seconds):
        arguments = (self.directory / RUN[1], str(seconds), "raftalloc.example.com")
        host = self.network["app"]
        return host.start(sys.executable, EXAMPLE, *arguments, stdout=subprocess.PIPE, text=True)

    def route_to_peers(self, action, name):
        peers = (self.network[each].address for each in REPLICAS if each != name)
        self.network[name].ip(*(f"route {action} blackhole {address}" for address in peers))

    def check_lease_and_place_survive(self, fault):
        holder = self.start_example(2 * LEASE_S)
        assert holder.stdout.readline().startswith("holding")
        waiter = self.start_example(0)
        assert waiter.stdout.readline().startswith("waiting")
        fault()
        for agent in (holder, waiter):
            assert agent.communicate(timeout=WAIT_TIMEOUT_S)[0].endswith("released\n")


@pytest.mark.heavy
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("namespaces")
def test_example_keeps_its_lease_while_one_replica_fails(tmp_path):
    with Network(*REPLICAS, "app") as network:
        site = Site(network, tmp_path)

        leader = site.wait_for_leader()
        site.check_lease_and_place_survive(site.replicas[leader].kill)
        site.start_replica(leader)

        isolated = site.first_follower()
        site.check_lease_and_place_survive(lambda: site.route_to_peers("add", isolated))
        site.route_to_peers("delete", isolated)

        frozen = site.replicas[site.first_follower()]
        site.check_lease_and_place_survive(lambda: frozen.send_signal(signal.SIGSTOP))

        history = site.command("events", "history", "--agent", "crawler-0", "--json").stdout
        assert [row["end_reason"] for row in json.loads(history)["rows"]] == ["RELEASED"] * 6
