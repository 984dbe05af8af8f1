"""Run the commands of the deployment guide as written, on machines in network namespaces."""

import json
import re

import pytest

from tests.deploy.machines import ROOT, Machines
from tools.support.namespaces import Network, needs_namespaces

GUIDE = (ROOT / "docs/guides/deploy.md").read_text(encoding="utf-8")
GUIDE += (ROOT / "docs/reference/operations.md").read_text(encoding="utf-8")
SECTIONS = dict(re.findall(r"^##+ (.+)\n((?:(?!##+ ).*\n)*)", GUIDE, re.MULTILINE))
MACHINES = ("admin", "n1", "n2", "n3", "n4", "box")
HOSTS_BY_LABEL = {
    "every machine": MACHINES,
    "the admin machine": ("admin",),
    "n1, n2 and n3": ("n1", "n2", "n3"),
    "n3": ("n3",),
}
TESTED = (
    "Install",
    "Start the replicas",
    "Add or remove a replica",
    "Grow from one replica to three",
    "Run the node agent",
    "Drain a node",
    "Schedule backups",
    "Recover from a disaster",
    "Change an address",
)


def blocks(text):
    return re.findall(r"```sh\n# On (.+)\n((?:.*\n)*?)```", text)


def test_only_the_blocks_that_download_are_left_out():
    tested = [script for title in TESTED for _, script in blocks(SECTIONS[title])]
    assert tested == [script for _, script in blocks(GUIDE)]
    assert re.findall(r"```sh\n(?!# On )(\w+)", GUIDE) == ["python3", "docker"]


@pytest.mark.heavy
@pytest.mark.cluster
@pytest.mark.timeout(600)
@needs_namespaces
def test_deployment_guide_commands_work(tmp_path):
    def run_section(title, cwd=None):
        for label, script in blocks(SECTIONS[title]):
            for name in HOSTS_BY_LABEL[label]:
                machines.run(name, script, cwd)

    def cli(command):
        return json.loads(machines.run("admin", f"raftalloc {command} --json"))

    def submit():
        cli("submit cpu=0.1 --agent etl_1 -c zone=a --wait 1m --follow")
        return cli("allocation list")["allocations"]

    with Network(*MACHINES) as network:
        for name in MACHINES:
            network.alias(f"{name}.example.com", network[name])
        machines = Machines(network, tmp_path)
        run_section("Install", ROOT)
        configuration = re.search(r"```toml\n(.*?)```", GUIDE, re.DOTALL)[1]
        (tmp_path / "cluster.toml").write_text(configuration)
        run_section("Start the replicas")

        network["n3"].ip("address flush dev eth0", "address add 10.77.0.33/24 dev eth0")
        network["n3"].address = "10.77.0.33"
        network.alias("n3.example.com")
        network.alias("n3.example.org", network["n3"])
        run_section("Change an address")
        run_section("Add or remove a replica")
        run_section("Run the node agent")
        run_section("Schedule backups")
        machines.run("admin", "test $(stat -c %U:%a /var/lib/raftalloc-backups/*) = raftalloc:600")

        (after_backup,) = submit()
        if cli("status")["leader"] != "n3":
            cli("admin transfer n3")  # It then has every write.
        machines.run("n1", "systemctl stop raftalloc@n1; rm -r /var/lib/raftalloc/n1")
        machines.run("n2", "systemctl stop raftalloc@n2")
        run_section("Recover from a disaster")
        kept, new = submit()
        assert kept == after_backup
        assert int(new["fencing_token"]) > 10**14

        # A replica comes back with its old data, is kept out, and is then replaced.
        machines.run(
            "n2", "systemctl stop raftalloc@n2; cd /var/lib/raftalloc; rm -r n2; mv n2.old n2"
        )
        machines.run("n2", "systemctl start raftalloc@n2")
        machines.run("n2", 'until grep -q other_restore "$JOURNAL"; do sleep 0.1; done')
        machines.run("n2", "systemctl stop raftalloc@n2; rm -r /var/lib/raftalloc/n2")
        machines.run("n2", "systemctl start raftalloc@n2")
        machines.run("admin", "raftalloc replica replace n2; raftalloc status --strict --digest")

        cli("allocation release --agent etl_1 --yes")
        run_section("Drain a node")
    assert not [
        name for name in ("n1", "n2", "n3") if "Traceback" in machines.journal(name).read_text()
    ]


@pytest.mark.heavy
@pytest.mark.cluster
@pytest.mark.timeout(600)
@needs_namespaces
def test_one_replica_grows_to_three_and_status_names_each_mistake(tmp_path):
    def admin(script):
        return machines.run("admin", script)

    def wait_for_status(text):
        admin(f"until raftalloc status >out 2>&1 && grep -q '{text}' out; do sleep 1; done")

    names = ("admin", "n1", "n2", "n3")
    configuration = re.search(r"```toml\n(.*?)```", GUIDE, re.DOTALL)[1]
    ((_, install),) = blocks(SECTIONS["Install"])
    (_, distribute), (_, start), _ = blocks(SECTIONS["Start the replicas"])
    ((_, grow),) = blocks(SECTIONS["Grow from one replica to three"])
    with Network(*names) as network:
        machines = Machines(network, tmp_path)
        for name in names:
            network.alias(f"{name}.example.com", network[name])
            machines.run(name, install, ROOT)
        (tmp_path / "cluster.toml").write_text(configuration.partition("[replicas.n2]")[0])
        admin(distribute.replace("n1 n2 n3", "n1"))
        machines.run("n1", start)
        admin("export RAFTALLOC_ENDPOINTS=n1.example.com:7001 RAFTALLOC_TLS_DIRECTORY=$PWD/certs")
        add = (
            "raftalloc replica add n3 --raft n3.example.com:{} --grpc n3.example.com:{} "
            "--http 127.0.0.1:7201 --wait 3"
        )

        admin(add.format(7101, 7001))
        wait_for_status("n3 stays a learner")
        admin("raftalloc replica remove n3")

        (tmp_path / "cluster.toml").write_text(configuration)
        admin(grow)
        members = json.loads(admin("raftalloc replica list --json"))["members"]
        assert [member["voter"] for member in members] == [True, True, True]

        admin("raftalloc admin transfer n1 || true; raftalloc replica remove n3")
        machines.run("n3", "systemctl stop raftalloc@n3; rm -r /var/lib/raftalloc/n3")
        machines.run("n3", "systemctl start raftalloc@n3")
        wait_for_status("replica add n3")
        # The leader's file would override a mistyped address. Either may lead, and n1's omits n3.
        (tmp_path / "two.toml").write_text(configuration.partition("[replicas.n3]")[0])
        admin("scp two.toml n2:/etc/raftalloc/cluster.toml")
        machines.run("n2", "systemctl restart raftalloc@n2")
        admin("until raftalloc replica list; do sleep 1; done")
        for ports, address in (
            ((7110, 7001), "raft address n3.example.com:7110"),
            ((7101, 7010), "grpc address n3.example.com:7010"),
        ):
            admin(add.format(*ports))
            wait_for_status(f"does not answer at its {address}")
            admin("raftalloc replica remove n3")
        admin(add.format(7101, 7001))
        admin("until raftalloc status --strict; do sleep 1; done")
