"""Lease holders that reach the cluster only through HAProxy, while one replica fails."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.cluster.support import COMMAND
from tools.support import releases
from tools.support.namespaces import Network
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(400)]

REPLICAS = ("n1", "n2", "n3")
LEASE_S = 12
HOLDER = Path(__file__).with_name("lease_holder.py")
PLAIN_HOLDER = Path(__file__).with_name("plain_lease_holder.py")
# A process shares one connection per address. With three ports, round robin gives it one to each replica.
PORTS = range(7001, 7004)
CLOSING_PORTS = range(8001, 8004)
"""These close the sessions of a replica that is down. The others keep them, as HAProxy does by default."""


def render_listener(name, ports, options):
    servers = "".join(f"  server {each} {each}:7001\n" for each in REPLICAS)
    return (
        f"listen {name}\n  bind :{ports[0]}-{ports[-1]}\n  option httpchk GET /readyz\n"
        f"  default-server check port 7201 inter 1s rise 1 {options}\n{servers}"
    )


class Site:
    """Three replicas, a balancer, and an application host without a route to the replicas."""

    def __init__(self, network, directory, haproxy):
        self.network = network
        self.directory = directory
        self.certificates = directory / "certs"
        self.blackhole("add", "app", REPLICAS)
        config = directory / "cluster.toml"
        config.write_text(
            '[cluster]\nid = "balanced"\n[storage]\ndata_dir = "data"\n[http]\nbeyond_loopback = "allow"\n'
            + "".join(
                f'[replicas.{name}]\ngrpc = "{name}:7001"\nraft = "{name}:7101"\nhttp = "{name}:7201"\n'
                for name in REPLICAS
            )
        )
        network["balancer"].run(*COMMAND, "certs", "init", "--config", config)
        issue = ("certs", "issue", "--config", config, "--san", "balancer")
        network["balancer"].run(*COMMAND, *issue)
        program = (sys.executable, "-m", "raftalloc.server.start", "--config", config)
        self.replicas = {name: self.start(name, *program, "--replica", name) for name in REPLICAS}
        (directory / "haproxy.cfg").write_text(
            "global\n  maxconn 100\n  nbthread 1\n  log stdout format raw daemon\n"
            "defaults\n  mode tcp\n  log global\n  option log-health-checks\n"
            "  timeout connect 2s\n  timeout client 5m\n  timeout server 5m\n"
            + render_listener("keeping", PORTS, "")
            + render_listener("closing", CLOSING_PORTS, "on-marked-down shutdown-sessions")
        )
        self.start("balancer", haproxy, "-db", "-f", directory / "haproxy.cfg")
        self.wait_until_healthy()
        self.command("node", "register", "box", "cpu=100")

    def start(self, host, *command):
        with (self.directory / f"{host}.log").open("ab") as log:
            return self.network[host].start(*command, stdout=log, stderr=log)

    def command(self, *arguments, check=True):
        variables = {
            "RAFTALLOC_ENDPOINTS": ",".join(f"{name}:7001" for name in REPLICAS),
            "RAFTALLOC_TLS_DIRECTORY": str(self.certificates),
        }
        host = self.network["balancer"]
        return host.run(*COMMAND, *arguments, "--json", env=os.environ | variables, check=check)

    def wait_until_healthy(self):
        """Wait until the balancer uses every replica, and return the leader."""
        deadline = time.perf_counter() + WAIT_TIMEOUT_S
        while not self.is_balanced() or (status := self.command("status", check=False)).returncode:
            assert time.perf_counter() < deadline
            time.sleep(0.5)
        return json.loads(status.stdout)["leader"]

    def is_balanced(self):
        lines = (self.directory / "balancer.log").read_text().splitlines()
        checks = [line.split() for line in lines if line.startswith("Health check for server")]
        results = {words[4]: words[5] for words in checks}
        return list(results.values()) == ["succeeded,"] * 2 * len(REPLICAS)

    def blackhole(self, action, host, targets):
        addresses = (self.network[name].address for name in targets)
        self.network[host].ip(*(f"route {action} blackhole {address}" for address in addresses))

    def hold(self, program, ports):
        process = self.network["app"].start(
            *(sys.executable, program, self.certificates, str(LEASE_S)),
            *(f"balancer:{port}" for port in ports),
            env=os.environ | {"PYTHONPATH": str(releases.ROOT)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert process.stdout.readline() == "holding\n"
        return process

    def check_leases_survive(self, fault, plain_ports=PORTS):
        holders = [self.hold(HOLDER, PORTS), self.hold(PLAIN_HOLDER, plain_ports)]
        fault()
        time.sleep(1.5 * LEASE_S)  # A new leader extends the leases a little.
        outputs = [holder.communicate(timeout=WAIT_TIMEOUT_S)[0] for holder in holders]
        assert outputs == ["kept 3\n", "kept 3\n"]


@pytest.fixture
def site(namespaces, program, tmp_path):
    with Network(*REPLICAS, "balancer", "app") as network:
        yield Site(network, tmp_path, program("haproxy"))


def cut_off_the_leader(site):
    leader = site.wait_until_healthy()
    others = [name for name in REPLICAS if name != leader]
    site.check_leases_survive(lambda: site.blackhole("add", leader, others))
    status = json.loads(site.command("status").stdout)
    assert status["leader"] in others
    assert status["replicas_up"] == 3, "the isolated replica still answers"
    site.blackhole("delete", leader, others)


def pause_the_leader(site):
    process = site.replicas[site.wait_until_healthy()]
    # A paused replica cannot close the connections of plain gRPC clients, so the balancer must.
    site.check_leases_survive(lambda: process.send_signal(signal.SIGSTOP), CLOSING_PORTS)
    process.send_signal(signal.SIGCONT)


def remove_a_follower_that_keeps_running(site):
    leader = site.wait_until_healthy()
    follower = next(name for name in REPLICAS if name != leader)
    site.check_leases_survive(lambda: site.command("replica", "remove", follower))
    assert site.replicas[follower].poll() is None


def test_managers_and_plain_grpc_clients_keep_their_leases(site):
    cut_off_the_leader(site)
    pause_the_leader(site)
    remove_a_follower_that_keeps_running(site)
