"""`raftalloc audit` and the manager's audit methods, against an embedded replica."""

import csv
import io
import json
from dataclasses import fields

import pytest

from raftalloc import InvalidRequest, SyncResourceManager
from raftalloc.api.v1 import audit_pb2
from raftalloc.config.options import SECTIONS
from raftalloc.server.rpc import SERVICES
from tools.support.waiting import until


@pytest.fixture
def changed(replica):
    for cpu in (4, 8, 16):
        replica.set_quota("research", {"cpu": cpu})
    return replica


def test_formats_show_the_same_records(cli, changed):
    table = cli("audit log --kind quota")
    assert "limits.cpu: 4 -> 8" in table.stdout.splitlines()[2]
    assert "complete from the start of the log" in table.stderr
    lines = [json.loads(line) for line in cli("audit log --kind quota --json").stdout.splitlines()]
    rows = list(csv.DictReader(io.StringIO(cli("audit log --kind quota --csv").stdout)))
    assert [line["previous"] for line in lines] == [json.loads(row["previous"]) for row in rows]
    assert [line["previous"] and line["previous"]["limits"] for line in lines] == [
        None,
        {"cpu": 4000},
        {"cpu": 8000},
    ]
    assert {line["principal"] for line in lines} == {"local"}


def test_limit_keeps_the_latest_records_and_says_so(cli, changed):
    result = cli("audit log --name research -n 2 --json")
    summaries = [json.loads(line)["summary"] for line in result.stdout.splitlines()]
    assert summaries == ["limits.cpu: 4 -> 8", "limits.cpu: 8 -> 16"]
    assert "only the latest 2 records" in result.stderr
    assert "only the latest" not in cli("audit log --name research -n 3").stderr


@pytest.mark.slow
def test_time_and_principal_select_records(cli, changed):
    assert "research" in cli("audit log --since 1h --until 2099-01-01T00:00:00Z").stdout
    assert "no matching records" in cli("audit log --until 1h").stdout
    assert "no matching records" in cli("audit log --principal alice").stdout
    assert cli("audit log --principal alice --csv").stdout.count("\n") == 1
    assert "RulesSwitched" in cli("audit log --principal system:config").stdout


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("log --kind qouta", "is not a kind"),
        ("log --since 1h --until 2h", "is before --since"),
        ("log --since soon", "--since"),
        ("log --csv --json", "cannot be combined"),
        ("log --archive .", "no archive files"),
        ("export data", "already exists"),
        ("export nowhere/a.jsonl", "does not exist"),
    ],
)
def test_bad_input_is_explained(cli, line, message):
    assert message in cli(f"audit {line}", 2).output


@pytest.mark.parametrize("cursor", ["x", "1", "1.-1", "9" * 30 + ".0", "\u0661.\u0661"])
def test_bad_cursor_is_rejected(replica, cursor):
    with pytest.raises(InvalidRequest, match="cursor"):
        replica.audit_log(cursor=cursor)
    with pytest.raises(InvalidRequest, match="cursor"):
        replica.run(replica.client.audit.export(audit_pb2.AuditExportRequest(cursor=cursor)))


def test_manager_pages_with_a_cursor(changed):
    first = changed.audit_log(since="1h", kinds="quota", limit=2)
    rest = changed.audit_log(since="1h", kinds="quota", cursor=first.cursor)
    assert (first.has_more, rest.has_more, rest.complete_from) == (True, False, None)
    assert [each.value["limits"]["cpu"] for each in first.records + rest.records] == [
        4000,
        8000,
        16000,
    ]


def test_export_without_tls_says_that_it_is_unsigned(cli, changed, tmp_path):
    assert "not signed" in cli("audit export a.jsonl --kind quota").stderr
    assert "--allow-unsigned" in cli("audit verify a.jsonl", 1).stdout
    printed = cli("audit verify a.jsonl --allow-unsigned").stdout
    assert all(part in printed for part in ("3 records", "NOT SIGNED", "limited to kinds="))
    assert not changed.export_audit(tmp_path / "b.jsonl").signed
    assert not list(tmp_path.glob(".audit-*"))


def test_export_exposes_a_history_that_was_rewritten_with_a_valid_chain(cli, changed, tmp_path):
    with SyncResourceManager(data_dir=str(tmp_path / "original")) as original:
        original.set_quota("research", {"cpu": 999})
        original.export_audit("held.jsonl")
    cli("audit verify held.jsonl --allow-unsigned")
    fault = json.loads(cli("audit verify held.jsonl --allow-unsigned --live --json", 1).stdout)
    assert fault["problem"] == "rewritten"


def test_audit_cannot_be_switched_off_and_retention_0_keeps_everything(tmp_path, monkeypatch):
    options = [f"{name}.{each.name}" for name in SECTIONS for each in fields(SECTIONS[name])]
    assert not [name for name in options if "audit" in name]
    requests = [method.input_type for service in SERVICES.values() for method in service.methods]
    assert not [name for each in requests for name in each.fields_by_name if "retention" in name]
    for name, value in {"RETENTION_DAYS": 0, "RETENTION_GB": 0, "SNAPSHOT_ENTRIES": 2}.items():
        monkeypatch.setenv(f"RAFTALLOC_STORAGE_{name}", str(value))
    with SyncResourceManager(data_dir=str(tmp_path / "data")) as manager:
        for cpu in range(1, 9):
            manager.set_quota("research", {"cpu": cpu})
        log = manager.audit_log(name="research")
    assert (len(log.records), log.complete_from) == (8, None)


@pytest.mark.slow
def test_encrypted_archive_is_read_and_verified_without_a_cluster(cli, tmp_path, monkeypatch):
    (archive := tmp_path / "archive").mkdir()
    cli("keys generate keys")
    with monkeypatch.context() as patch:
        patch.setenv("RAFTALLOC_STORAGE_ARCHIVE_DIR", "archive")
        patch.setenv("RAFTALLOC_ENCRYPTION_KEY_FILE", "keys")
        with SyncResourceManager(data_dir=str(tmp_path / "encrypted")) as manager:
            manager.set_quota("research", {"cpu": 4})
            manager.run(manager.client.admin.snapshot())
            manager.run(until(lambda: list(archive.glob("*.archive"))))
            status = manager.run(manager.client.admin.status())
    assert "no key is configured" in cli("audit log --archive archive", 6).output
    assert "quota research" in cli("audit log --archive archive --key-file keys").stdout
    assert "OK" in cli("audit verify archive --key-file keys --allow-unsigned").stdout
    assert status.encryption_key_id in cli("keys status archive --offline").stdout
