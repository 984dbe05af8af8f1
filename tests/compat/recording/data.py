"""Record the release's encrypted data directory, backup, audit archive, signed export and query results.

Before recording a release, add steps that write each new kind of stored data.
"""

import asyncio
import json
import os
import shutil
import sys
import tempfile
from base64 import b64encode
from pathlib import Path

from raftalloc import ResourceManager, TokenUsage
from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli.replicas.ports import free_ports
from tests.compat.deployment import Deployment

KEY_VARIABLE = "FIXTURE_KEY"
KEY = b64encode(bytes(range(32))).decode()
KEY_OPTION = f"--key-env {KEY_VARIABLE}"
SETTINGS = f"""
storage.rollup_days = 0
encryption.key_env = "{KEY_VARIABLE}"
storage.archive_dir = "archive"
"""
# Nothing has a lease or a duration, so the results do not depend on the date of the test run.
STEPS = (
    ("node register worker cpu=16 memory=64 --gpu A100:2 --attribute zone=a", 0),
    ("node register llm api_quota=10000 --provider", 0),
    ("node register licences matlab=2 --provider", 0),
    ("quota set auditor cpu=8", 0),
    ("quota set trainer gpu:A100=1 matlab=1", 0),
    ("quota set secure cpu=2", 0),
    ("pool create vault --dedicated-to secure", 0),
    ("node register safe cpu=2 --attribute pool=vault", 0),
    ("reservation create on_call cpu=1 --type secure --standing --pool vault", 0),
    ("quota set batch cpu=4 --default-duration 1h --max-duration 4h", 0),
    ("node register memo cache.redis=512 --provider", 0),
    ("node register spare network=100", 0),
    ("node drain spare --start 3600d --duration 4h", 0),
    ("quota set archiver disk.*=100", 0),
    ("limit set openai requests=600/min", 0),
    ("limit set billed requests=6000/s", 0),
    ("limit set crm requests=5/s --quota batch --each-agent", 0),
    ("limit set crm requests=2/s --quota auditor --each-agent --nested", 0),
    ("price set cpu=0.04 gpu=2 billed:input_tokens=2.5 billed:output_tokens=10", 0),
    ("quota set research --budget tokens.billed=20000/day --workflow-budget cost=5", 0),
    ("quota adjust research tokens.billed=100 --reason correction", 0),
    ("quota set notebooks --budget gpu=100h/month --gpu-idle-timeout 30m", 0),
    ("price set gpu=3", 0),
    ("price set --timezone Europe/Berlin", 0),
    ("price import listed gpt-4o-mini --provider openai", 0),
    ("quota set customer --budget cost=10/month --models gpt-4o*", 0),
    ("auth bind alice --role agent --scope auditor", 0),
    ("submit cpu=4 memory=8 api_quota=1000 --agent auditor_1 --workflow audit --key first", 0),
    ("submit cpu=1 --count 2 --gang --agent trainer_1 --workflow training", 0),
    ("submit cpu=2 matlab=1 --agent trainer_3 --workflow finished", 0),
    ("node register sized cpu=1 --gpu L4:1 --attribute gpu.memory_gb=24", 0),
    ("submit gpu=6Gi --agent viewer-7d9f8b6c5-x2k9p --workflow inference", 0),
    ("submit memory=1 --term non-migratable --agent notebooks_1 --workflow analysis", 0),
    ("node register watched --gpu T4:1", 0),
    ("admin snapshot", 0),
    ("submit cpu=6 --agent auditor_2 --workflow audit --key rejected", 1),
    ("quota set secure cpu=3", 0),
    ("submit cpu=1 gpu=0.5 --agent trainer_2 --workflow training --key last", 0),
)
QUERIES = (
    "allocation list",
    "events read",
    "events history --workflow training",
    "reservation list",
    "pool list",
    "limit list",
    "price list",
    "auth list",
    "audit log --kind quota",
)


def finished_usage(deployment):
    """Return the usage of the one workflow that has ended, which the rollups hold."""
    report = deployment.online("usage report --by workflow --since 2026-01-01T00:00:00Z")
    return [row for row in report["lines"] if "finished" in row.values()]


def without_read_time(result):
    """Remove the fields that say when a query was answered."""
    if isinstance(result, list):
        return result
    return {key: result[key] for key in result if key not in ("index", "read", "now_ms", "to_ms")}


async def make_billed_call(deployment):
    tls = deployment.directory / "certs"
    async with ResourceManager(endpoints=[deployment.endpoint], tls=tls) as manager:
        limiter = manager.rate_limiter("billed", agent_id="research_1", workflow_id="finished")
        async with limiter.acquire(model="large", input_tokens=900, output_tokens=500) as permit:
            permit.settle(usage=TokenUsage(input=900, output=40))


async def withhold_card(deployment):
    """Take away a grant whose holder still fills its card."""
    tls = deployment.directory / "certs"
    fill = fleet_pb2.CardFill(device=0, units=900, process_id=7, process_name="python")
    use = fleet_pb2.NodeUse(node_id="watched", idle_ms=[0], fills=[fill])
    report = fleet_pb2.HeartbeatRequest(node_ids=["watched"], measured=[use])
    async with ResourceManager(endpoints=[deployment.endpoint], tls=tls) as manager:
        held = await manager.acquire(gpu=1, gpu_models=["T4"], agent_id="viewer_2", local=False)
        await manager.client.fleet.heartbeat(report)
        await asyncio.sleep(2)
        await manager.terminate(held.id, reason="stuck")
        await manager.client.fleet.heartbeat(report)
        await asyncio.sleep(2)
        events = await asyncio.to_thread(deployment.online, "events read --type CardsWatched")
    assert events[-1]["detail"]["withheld"], events


def write_fixtures(directory, output):
    os.environ.update({KEY_VARIABLE: KEY, "RAFTALLOC_TLS_DIRECTORY": str(directory / "certs")})
    deployment = Deployment(directory, free_ports(3), settings=SETTINGS, tls="mutual")
    (directory / "archive").mkdir()
    deployment.offline("certs init --config cluster.toml")
    deployment.offline("certs issue --config cluster.toml")
    with deployment.running():
        for command, exit_code in STEPS:
            deployment.online(command, exit_code)
        asyncio.run(make_billed_call(deployment))
        asyncio.run(withhold_card(deployment))
        (finished,) = deployment.online("allocation list --workflow finished")["allocations"]
        deployment.online(f"allocation resize {finished['id']} cpu=1 matlab=1")
        deployment.online(f"allocation release {finished['id']}")
        expected = {"usage": finished_usage(deployment)}
        expected["queries"] = {
            query: without_read_time(deployment.online(query)) for query in QUERIES
        }
        deployment.online("audit export audit.jsonl")
        deployment.online(f"backup backup.bin {KEY_OPTION}")
    shutil.copy(directory / "certs/ca.pem", directory)
    expected["audit"] = {
        command: deployment.offline(command)
        for command in (
            "audit verify audit.jsonl --ca ca.pem",
            f"audit verify archive --ca ca.pem {KEY_OPTION}",
            f"audit log --archive archive {KEY_OPTION}",
        )
    }
    expected["log verify"] = deployment.offline(f"log verify data/n1 {KEY_OPTION}")
    # RocksDB's info log and the lock files hold paths and process IDs. A replica creates its ballast,
    # and its .gitignore would keep the fixture out of the repository.
    omitted = shutil.ignore_patterns(
        "LOG*", "LOCK", "lock", "*.toml", "certs", "*-shm", "ballast", ".gitignore"
    )
    shutil.copytree(directory, output, ignore=omitted)
    shutil.rmtree(directory / "data")
    restored = Deployment(directory, free_ports(3), "restored", settings=SETTINGS)
    expected["restore"] = restored.offline("restore backup.bin -c cluster.toml")
    del expected["log verify"]["directory"], expected["restore"]["directories"]
    for derived_from_clock in ("restore_index", "lost_until_ms"):
        del expected["restore"][derived_from_clock]
    (output / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        write_fixtures(Path(scratch), Path(sys.argv[1]))
