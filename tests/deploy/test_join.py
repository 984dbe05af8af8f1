"""Join a second machine and a second Unix user with the commands of the guide, and share a GPU."""

import json
import re

import pytest

from tests.deploy.machines import ROOT, Machines
from tools.support.namespaces import Network, needs_namespaces

GUIDE = (ROOT / "docs/guides/team.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"```sh\n# On (\w+)(?:, as (\w+))?\n((?:.*\n)*?)```", GUIDE)
FAKE_DRIVER = """#!/opt/raftalloc/bin/python
import sys
sys.path.insert(0, {root!r})
from raftalloc.cli.main import main
from tests.agent.fake_nvml import Card, install
install([Card("GPU-only")], setattr)
main()
"""
# A job fails if it cannot create the directory, because the other job still has the GPU.
JOB = """raftalloc run gpu=1 --agent {agent} --wait 2m -- sh -c \
'mkdir /var/tmp/gpu && echo "$(id -un) $CUDA_VISIBLE_DEVICES" && {work} && rmdir /var/tmp/gpu'"""


@pytest.mark.heavy
@pytest.mark.cluster
@pytest.mark.timeout(400)
@needs_namespaces
def test_second_machine_and_second_user_share_one_gpu_in_turn(tmp_path):
    def run(host, script, user=""):
        user = user or "root"
        switch = f"setpriv --reuid={user} --regid={user} --clear-groups"
        home = f"/var/home/{user}"
        return machines.run(host, f"cd {home}; HOME={home} {switch} bash -e <<'END'\n{script}\nEND")

    with Network("gpu1", "gpu2") as network:
        network.alias("gpu1.example.org", network["gpu1"])
        machines = Machines(network, tmp_path)
        for host in network.hosts:
            machines.run(host, "useradd -U alice; mkdir -p /var/home/root")
            machines.run(host, "install -d -m 700 -o alice /var/home/alice; chmod 1777 /var/tmp")
        machines.run("gpu1", "ln -sf /opt/raftalloc/bin/raftalloc /usr/local/bin/")
        script = FAKE_DRIVER.format(root=str(ROOT))
        machines.run("gpu2", f"install /dev/stdin /usr/local/bin/raftalloc <<'END'\n{script}END")

        for host, user, script in BLOCKS:
            if file := re.search(r"connect (\S+)", script):
                copy = f"install -m 600 -o {user or 'root'} /dev/stdin /var/home/{user or 'root'}"
                machines.run(host, f"ssh gpu1 cat /var/home/root/{file[1]} | {copy}/{file[1]}")
            # One replica is enough, and quicker.
            run(host, script.replace("raftalloc up", "raftalloc up -n 1"), user)

        nodes = json.loads(run("gpu1", "cd /; raftalloc node list --json"))["nodes"]
        assert {node["node_id"]: len(node["devices"]) for node in nodes} == {"gpu1": 0, "gpu2": 1}

        hold = "until [ -e /var/tmp/go ]; do sleep 0.1; done"
        run("gpu2", JOB.format(agent="first", work=hold) + " >job.log 2>&1 &")
        run("gpu2", "until [ -e /var/tmp/gpu ]; do sleep 0.1; done")
        run("gpu2", JOB.format(agent="vision_1", work="true") + " >job.log 2>&1 &", "alice")
        run("gpu1", "until raftalloc queue list | grep -q vision_1; do sleep 0.1; done")
        run("gpu2", "touch /var/tmp/go")
        run(
            "gpu1",
            "while raftalloc usage --json | grep -q 'active_allocations\": [1-9]'; do :; done",
        )

        assert re.search(r"^root (0|GPU-only)$", run("gpu2", "cat job.log"), re.MULTILINE)
        assert re.search(r"^alice (0|GPU-only)$", run("gpu2", "cat job.log", "alice"), re.MULTILINE)
        assert (
            json.loads(run("gpu2", "raftalloc auth whoami --json", "alice"))["principal"] == "alice"
        )

        # Beside the administrator's files, a user without a connection learns how to get one.
        denied = run("gpu1", "cd ../root; raftalloc status 2>&1 || true", "alice")
        assert "raftalloc invite" in denied

        run("gpu1", "raftalloc down; raftalloc up --detach")
        assert json.loads(run("gpu2", "raftalloc status --json"))["leader"] == "n1"
