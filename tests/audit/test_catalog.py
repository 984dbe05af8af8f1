"""No event, command or RPC can be added without a place in the audit trail."""

import ast
import json
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from typing import get_args

import pytest

import raftalloc
from raftalloc.audit import catalog
from raftalloc.audit.records import RecordFilter, block_records
from raftalloc.audit.values import IMPLIED_CHANGES
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import Command, CommandEnvelope, Entry, Origin
from raftalloc.core.model.events import Event, EventRecord, QuotaDeleted, Refused, RulesSwitched
from raftalloc.core.query.previous import PREVIOUS_READERS
from raftalloc.server.rpc import build_rpc_table
from raftalloc.server.transport.call_audit import RECORDED_CLASSES
from tests.core.support import specimens

EVERYTHING = RecordFilter(kinds=frozenset(catalog.KINDS))
DIGEST = "5ec2e7" * 6
WRITES_WITHOUT_IDEMPOTENCY = {
    "Admin/ConfirmTime": "submits ConfirmTime as the caller",
    "Admin/RecordBackup": "submits RecordBackup as the caller",
    "Admin/ResumeScheduling": "submits ResumeScheduling as the caller",
    "Admin/Snapshot": "changes no replicated state and returns no data",
    "Allocator/AllocateBatch": "each row is a command of the caller",
    "Allocator/Apply": "each row is a command of the caller",
    "Allocator/CloseSession": "submits CloseSession as the caller",
    "Allocator/OpenSession": "submits OpenSession as the caller",
    "Fleet/Heartbeat": "the leader records only its consequences",
    "Throttle/Acquire": "submits AcquirePermit as the caller",
    "Throttle/Draw": "submits DrawRate as the caller",
    "Throttle/Settle": "submits SettlePermit as the caller",
}
ANONYMOUS_COMMANDS = {
    "server/servicers/admin.py": "a trial on a copy of the state, which never reaches the log",
    "server/servicers/new_budgets.py": "SetCalendar and CountEarlierSpending complete the caller's ApplyQuotas",
    "server/servicers/reservations.py": "ExtendSeries books what the caller's Reserve defined",
    "server/servicers/writer.py": "Tick, and SwitchRules in an embedded replica",
    "server/transport/member_probe.py": "Tick, which extends leases before a leadership transfer",
    "server/worker/simulated_budgets.py": "never reaches the log",
    "service/leader/proposer.py": "TakeLead",
    "service/leader/ticker.py": "timers and heartbeat results",
    "service/leader/waiting_room.py": "DropClaims for absent rate-limit waiters",
    "service/reads/start_ranges.py": "simulated arrivals, which never reach the log",
    "service/reads/whatif.py": "never reaches the log",
}


def records_of(event, command=specimens.COMMANDS[0], previous=None):
    entry = entries.encode_entry(Entry(5, "n1", (CommandEnvelope(command, Origin("alice")),)))
    events = entries.encode_events((EventRecord(event, 0, previous),))
    return list(block_records(entries.Block(9, 5, entry, events, bytes(32)), EVERYTHING))


def test_every_event_type_is_in_the_catalog():
    names = {each.__name__ for each in get_args(Event)}
    assert names == set(catalog.CATALOG), "list each event type in raftalloc/audit/catalog.py"


def test_every_replacing_event_has_a_previous_value_reader():
    by_effect = defaultdict(set)
    for event_type, treatment in catalog.TREATMENTS.items():
        by_effect[treatment.effect].add(event_type)
    stored = by_effect[catalog.REPLACES] | by_effect[catalog.DELETES]
    stored.add(RulesSwitched)  # Implied only when it leaves version 1.
    assert stored == set(PREVIOUS_READERS), "see raftalloc/core/query/previous.py"
    assert by_effect[catalog.IMPLIES] == set(IMPLIED_CHANGES)


@pytest.mark.parametrize("event", specimens.EVENTS, ids=lambda each: type(each).__name__)
def test_every_event_becomes_one_record_without_a_digest(event):
    if hasattr(event, "digest") and isinstance(event.digest, str):
        event = replace(event, digest=DIGEST)
    (record,) = records_of(event, previous=event if type(event) in PREVIOUS_READERS else None)
    line = json.loads(record.to_json())
    assert (line["index"], line["at_ms"], line["event"]) == (9, 5, type(event).__name__)
    assert line["principal"] == (event.principal if line["event"] == "CallRecorded" else "alice")
    assert DIGEST not in record.to_json()


def test_a_rejection_does_not_show_the_digest_of_a_token():
    (record,) = records_of(Refused("KEY_REUSED", "token", DIGEST, ()))
    assert DIGEST not in record.to_json()


def test_every_command_is_named_as_the_action_of_its_events():
    actions = {records_of(QuotaDeleted("q"), each)[0].action for each in specimens.COMMANDS}
    assert actions == {each.__name__ for each in get_args(Command)}


class AnyServicer:
    def __getattr__(self, name):
        return name


def test_every_rpc_that_changes_something_submits_a_command_or_is_recorded_itself():
    rpcs = build_rpc_table(defaultdict(AnyServicer)).values()
    unexplained = {
        rpc.name
        for rpc in rpcs
        if rpc.audit not in ("read", *RECORDED_CLASSES)
        and "idempotency" not in rpc.request_type.DESCRIPTOR.fields_by_name
    }
    assert unexplained == set(WRITES_WITHOUT_IDEMPOTENCY), (
        "declare AUDIT_CLUSTER, or explain it here"
    )
    reads = [rpc for rpc in rpcs if rpc.name != "Admin/RecordBackup"]
    assert {rpc.audit for rpc in reads if rpc.permission == "backup"} == {"disclosure"}
    assert not [rpc.name for rpc in rpcs if rpc.audit in RECORDED_CLASSES and rpc.server_streams]


@pytest.mark.slow
def test_only_the_leaders_own_commands_are_proposed_without_a_principal():
    root = Path(raftalloc.__file__).parent
    found = {
        str(path.relative_to(root))
        for package in ("server", "service")
        for path in (root / package).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Call)
        and ast.unparse(node.func).endswith("CommandEnvelope")
        and len(node.args) + len(node.keywords) < 2
    }
    assert found == set(ANONYMOUS_COMMANDS), "pass the caller's Origin"
