"""Run the commands of the deployment guide as written, on machines in network namespaces."""

import json
import re

import pytest

from tests.deploy.machines import ROOT, Machines
from tools.support.namespaces import Network, needs_namespaces

GUIDE = (ROOT / "docs/guides/deploy.md").read_text(encoding="utf-8")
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
    "Change an address",
    "Add or remove a replica",
    "Run the node agent",
    "Drain a node",
    "Schedule backups",
    "Recover from a disaster",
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
