"""Encrypted data, rollups and audit files written by each release from 0.2.0 open without loss."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from raftalloc import Client
from raftalloc.cli.output import to_json
from raftalloc.core.state.root import RULES_VERSION
from tests.compat.deployment import Deployment
from tests.compat.recording.data import KEY, KEY_OPTION, KEY_VARIABLE, SETTINGS, finished_usage
from tests.compat.surface import LATER_RELEASES, differences

FIXTURES = Path(__file__).with_name("fixtures")
HISTORY = "events history --workflow training"

pytestmark = pytest.mark.parametrize("release", LATER_RELEASES)


def load_expected(release):
    expected = json.loads((FIXTURES / release / "expected.json").read_text(encoding="utf-8"))
    for outputs in (expected["queries"], expected["audit"]):
        for command, output in outputs.items():
            if command.startswith("audit log"):
                outputs[command] = list(map(reword, output))
    for row in expected["queries"].get(HISTORY, {}).get("rows", ()):
        for period in row.get("periods", ()):
            if not period["end_ms"]:
                del period["billed_ms"]  # It grows while the allocation is live.
    # The unchosen default role is now `none`, and every binding is strict.
    access = expected["queries"]["auth list"]
    access["default_role"] = "none"
    for binding in access["bindings"]:
        binding["strict"] = True
    return expected


@pytest.fixture
def deployment(release, tmp_path, free_ports, monkeypatch):
    monkeypatch.setenv(KEY_VARIABLE, KEY)
    shutil.copytree(FIXTURES / release, tmp_path, dirs_exist_ok=True)
    return Deployment(tmp_path, free_ports(3), settings=SETTINGS)


async def read_stored_prices(deployment):
    async with Client([deployment.endpoint], timeout=60) as client:
        return to_json((await client.analytics.get_prices()).prices)


def assert_complete_and_upgraded(deployment, release, *, is_restored=False):
    expected = load_expected(release)
    results = {query: deployment.online(query) for query in expected["queries"]}
    # The listing now shows an import as one entry, so compare the stored rows.
    results["price list"] = asyncio.run(read_stored_prices(deployment))
    if is_restored:
        # The history lacks the time between the backup and the restore.
        (lost,) = results[HISTORY]["lost"]
        expected["queries"][HISTORY]["complete_from_ms"] = lost["until_ms"]
    assert list(differences(expected["queries"], results)) == []
    assert list(differences(expected["usage"], finished_usage(deployment))) == []
    assert any(each["capacity"] for each in deployment.online("analyze forecast")["kinds"])
    (status,) = deployment.online("status")["replicas"].values()
    assert status["rules_version"] == RULES_VERSION

    rejection = deployment.online("submit cpu=6 --agent auditor_3", exit_code=1)
    assert "QUOTA_EXCEEDED" in json.dumps(rejection)
    deployment.online("submit cpu=4 --agent auditor_3")
    *kept, new = deployment.online("allocation list")["allocations"]
    assert kept == results["allocation list"]["allocations"]
    assert new["fencing_token"] > max(each["fencing_token"] for each in kept)


@pytest.mark.slow
@pytest.mark.cluster
def test_encrypted_data_directory_opens(deployment, release, capfd):
    verified = deployment.offline(f"log verify data/n1 {KEY_OPTION}")
    assert list(differences(load_expected(release)["log verify"], verified)) == []
    with deployment.running():
        assert_complete_and_upgraded(deployment, release)
        deployment.online("audit verify audit.jsonl --ca ca.pem --live")
    # Recovery falls back to the event log if it cannot read a snapshot, which would hide a format change.
    snapshot = max(FIXTURES.glob(f"{release}/data/n1/events/snapshots/snap-*"))
    assert f"snapshot_index={int(snapshot.name.removeprefix('snap-'))}" in capfd.readouterr().err


@pytest.mark.cluster
@pytest.mark.slow
def test_encrypted_backup_restores(deployment, release, free_ports):
    shutil.rmtree(deployment.directory / "data")
    restored = Deployment(deployment.directory, free_ports(3), "restored", settings=SETTINGS)
    result = restored.offline("restore backup.bin -c cluster.toml")
    assert list(differences(load_expected(release)["restore"], result)) == []
    with restored.running():
        assert_complete_and_upgraded(restored, release, is_restored=True)


REWORDED = {
    "period_ms=60000 ": "period=1m ",
    "period_ms=1000 ": "period=1s ",
    "[0].dimension=requests spec.rates[0].amount=600 spec.rates[0].period=1m ": ".requests/min=",
    "[0].dimension=requests spec.rates[0].amount=6000 spec.rates[0].period=1s ": ".requests/s=",
    "[0].dimension=requests spec.rates[0].amount=5 spec.rates[0].period=1s ": ".requests/s=",
    "=spec.rates[0].burst=": "=",
    "[0].kind=tokens.billed allowance.budgets[0].amount": ".tokens.billed/day",
    " allowance.budgets[0].period=DAY": "",
    "[0].kind=cost allowance.workflow_budgets[0].amount": ".cost/lifetime",
    " allowance.workflow_budgets[0].period=LIFETIME": "",
    "devices.0=500": "devices.0=0.5",
    'prices[0].kind: (unset) -> cpu, prices[0].node_class: (unset) -> "", prices[0].price': "cpu",
    'prices[1].kind: (unset) -> gpu, prices[1].node_class: (unset) -> "", prices[1].price': "gpu",
    "token_prices[0].provider: (unset) -> billed, token_prices[0].dimension: (unset) -> ": "billed:",
    "token_prices[1].provider: (unset) -> billed, token_prices[1].dimension: (unset) -> ": "billed:",
    ", token_prices[0].price": "",
    ", token_prices[1].price": "",
}
"""The parts of released audit summaries that had stored units or list positions, with today's wording."""


def reword(record):
    summary = record["summary"]
    for released, current in REWORDED.items():
        summary = summary.replace(released, current)
    return {**record, "summary": summary}


def test_audit_export_and_archive_read_as_in_the_release(deployment, release):
    for command, expected in load_expected(release)["audit"].items():
        assert list(differences(expected, deployment.offline(command), command)) == []
