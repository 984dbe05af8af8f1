"""Operators' scripts, which use only documented commands and functions. See `test_operator_scripts.py`.

`python operator_scripts.py NAME` prints a result as JSON. It expects a new cluster in `./local`.
"""

import csv
import json
import math
import os
import subprocess
import sys
from pathlib import Path

from raftalloc import RaftallocError, SyncResourceManager

POD = "crawler-7d9f8b6c5-x2k4q"
STEP = {"cpu": 1, "agent_id": POD, "lease_ttl": 2, "idempotency_key": "step-7", "wait": "1m"}


def raftalloc(*words, check=True, **variables):
    command = [sys.executable, "-m", "raftalloc.cli.main", *words]
    return subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, check=check
    )


def read_csv(line):
    return list(csv.DictReader(raftalloc(*line.split(), "--csv").stdout.splitlines()))


def die_during_drain(manager):
    allocation = manager.acquire(**STEP)
    manager.drain(allocation.node_id, deadline="+10m")
    os._exit(0)


def retry_during_drain(manager):
    for name in ("a", "b"):
        manager.register_node(name, {"cpu": 1})
    subprocess.run([sys.executable, __file__, "die_during_drain"], check=True)
    with manager.acquire(**STEP):
        return "ran"


def urgent_work_beside_a_limit(manager):
    raftalloc("node", "register", "big", "--gpu", "A100:8", "cpu=64")
    manager.set_quota("acme", {"gpu": 8})
    steps = (
        "submit gpu=1 --agent acme_1 --duration 30d",
        "submit gpu=8 --agent acme_2 --priority low --duration 1h --wait forever",
        "advance 5h",
        "submit cpu=1 --agent acme_3",
        "advance 5m",
        "submit gpu=1 --agent bolt --priority critical",
    )
    return "rejected" if "rejected:" in raftalloc("what-if", *steps, check=False).stdout else "ran"


def submit_before_upgrade(manager):
    manager.register_node("a", {"cpu": 1})
    raftalloc("submit", "cpu=1", "--agent", POD)
    return count_live_rows(manager)  # The query makes this release store the allocation's history.


def count_live_rows(manager):
    return ["ended" if row["ended"] else "live" for row in read_csv("events history")]


def rows_of_a_migration(manager):
    for name in ("a", "b"):
        manager.register_node(name, {"cpu": 1})
    manager.register_node("postgres", {"db_connections": 4}, provider=True)
    with manager.acquire(cpu=1, db_connections=1, agent_id=POD, lease_ttl=0) as allocation:
        original_id = allocation.id
        raftalloc("migrate", str(original_id))
        raftalloc("allocation", "release", str(original_id))
        return sorted(count_live_rows(manager))


def appended_exports(manager):
    raftalloc("node", "register", "big", "--gpu", "A100:8", "cpu=64", "memory=64")
    headers = []
    for kind in ("memory", "gpu"):
        with manager.acquire({"cpu": 1, kind: 1}, agent_id=f"{kind}_1"):
            headers.append(list(read_csv(f"events history --agent {kind}_1")[0]))
    return "aligned" if headers[0] == headers[1] else "shifted"


def summarize_csv_files(manager):
    """Count, sum and index the rows of each CSV output."""
    manager.register_node("box", {"cpu": 8, "memory": 8})
    raftalloc("price", "set", "cpu=3600")
    for team in ("vision", "vision", "speech"):
        manager.set_quota(team, {"cpu": 2})
        manager.acquire(cpu=1, agent_id=f"{team}-7d9f8b6c5-x2k4q").release()
    raftalloc("submit", "cpu=3", "--agent", "speech_1", check=False)
    history = read_csv("events history")
    usage = read_csv("usage report --by team")
    used = [row for row in usage if (row["account"], row["kind"]) == ("used", "cpu")]
    core_seconds = sum(int(row["unit_ms"]) for row in used) / 1e6
    costs = {row["group"]: float(row["total"]) for row in read_csv("analyze cost")}
    trends = read_csv("analyze trends")
    return {
        "history": [len(history), len({row["allocation_id"] for row in history if row["ended"]})],
        "usage": sorted(row["group"] for row in used),
        "cost": sorted(costs),
        "cost equals usage": math.isclose(sum(costs.values()), core_seconds, abs_tol=1e-4),
        "trends": sum(float(row["value"]) for row in trends if row["metric"] == "grants"),
        "efficiency": [
            row["kind"] for row in read_csv("analyze efficiency") if not row["agent_type"]
        ],
        "bottlenecks": {
            row["name"]: int(row["rejections"]) for row in read_csv("analyze bottlenecks")
        },
        "forecast": raftalloc("analyze", "forecast", "--csv").stdout.splitlines()[0].split(",")[:7],
        "audit": len(read_csv("audit log --kind quota")),
    }


def deployer_applies_export(manager):
    manager.register_node("box", {"cpu": 8})
    manager.set_quota("risk", {"cpu": 8})
    raftalloc("auth", "role", "set", "deployer", "view", "manage-quotas", "reserve")
    homes = {}
    for name, role in (("tina", "agent"), ("dora", "deployer")):
        homes[name] = {"XDG_CONFIG_HOME": str(Path(name).resolve())}
        raftalloc("invite", name, "--role", role)
    invites = Path.cwd()
    os.chdir(os.environ["XDG_CONFIG_HOME"])  # Here, `./local` does not select the administrator.
    for name, home in homes.items():
        raftalloc("connect", str(invites / f"{name}.invite"), **home)
    booking = (
        "reservation create nightly cpu=1 --name burst --type risk --duration 1h --on-trigger go"
    )
    booked = json.loads(raftalloc(*booking.split(), "--json", **homes["tina"]).stdout)
    Path("set-up.yaml").write_text(raftalloc("export", "config", **homes["dora"]).stdout)
    raftalloc("reservation", "cancel", str(booked["reservation"]["id"]), **homes["tina"])
    return raftalloc("apply", "--all", "set-up.yaml", check=False, **homes["dora"]).returncode


def customers_share_a_process(manager):
    """Return the statuses of a customer's cheap calls after another's long ones."""
    import httpx

    from raftalloc.integrations.llm import rate_limited

    def call(customer, output_tokens):
        reply = {"usage": {"prompt_tokens": 10, "completion_tokens": output_tokens}}
        provider = httpx.MockTransport(lambda _: httpx.Response(200, json=reply))
        limiter = manager.rate_limiter("llm", agent_id=f"{customer}-7d9f8b6c5-x2k4q")
        body = {"model": "large", "messages": [{"role": "user", "content": "Hi"}]}
        with rate_limited(httpx.Client(transport=provider), limiter) as client:
            return client.post("http://provider.test/v1/chat/completions", json=body).status_code

    manager.set_rate_limit("llm", requests="1000/s")
    raftalloc("price", "set", "llm:input_tokens=1", "llm:output_tokens=10")
    raftalloc("quota", "set", "acme", "--budget", "cost=100/day")
    raftalloc("quota", "set", "bolt", "--budget", "cost=0.25/day")
    for _ in range(10):
        call("acme", 50_000)
    return ["served" if call("bolt", 100) == 200 else "refused" for _ in range(2)]


if __name__ == "__main__":
    with SyncResourceManager() as manager:
        try:
            print(json.dumps(globals()[sys.argv[1]](manager)))
        except RaftallocError as error:
            print(error, file=sys.stderr)
            print(json.dumps(type(error).__name__))
