"""The boundary with pysyncobj: its code runs the protocol, and only the adapter reaches into it."""

import ast
import re
import socket
import sys
from pathlib import Path
from typing import Any

import pysyncobj.pickle
import pytest
from pysyncobj import SyncObj, SyncObjConf

import raftalloc
from raftalloc.errors import DataDirectoryError
from raftalloc.raft import membership
from raftalloc.raft.protocol import adapter
from raftalloc.raft.transport import messages
from raftalloc.raft.transport.base import Transport
from tests.raft.support.fingerprints import FINGERPRINTS
from tools.simulation.schedules.replica import (
    COMMAND,
    B,
    D,
    ScriptedReplica,
    append_entries,
    build_members,
)

pytestmark = pytest.mark.usefixtures("scripted_clock")

PACKAGE = Path(raftalloc.__file__).parent
ADAPTER = Path(adapter.__file__)
PRIVATE_NAME = re.compile(r"\b(?:_SyncObj__\w{2,}|_RAFT_STATE|_COMMAND_TYPE)\b")
SEMI_PRIVATE = {name for name in vars(SyncObj) if re.fullmatch(r"_[a-z]+[A-Z]\w*", name)}


def private_names(text: str) -> set[str]:
    return set(PRIVATE_NAME.findall(text)) | (set(re.findall(r"\w+", text)) & SEMI_PRIVATE)


@pytest.mark.slow
def test_only_the_adapter_uses_private_names_of_the_library():
    users = {
        path.name
        for path in PACKAGE.rglob("*.py")
        # The fingerprints name methods without using them.
        if private_names(re.sub(r'"SyncObj\.\w+"', "", path.read_text(encoding="utf-8")))
    }
    assert users == {ADAPTER.name}


def test_no_other_module_reaches_the_library_through_the_adapter():
    users = [path for path in PACKAGE.rglob("*.py") if re.search(r"\._library\b", path.read_text())]
    assert users == [ADAPTER]


@pytest.mark.parametrize("use", ["x._SyncObj__raftLog", "getattr(x, '_getLeader')", "x._onTick()"])
def test_the_search_finds_a_private_name(use: str):
    assert private_names(use)


def test_every_private_name_exists_and_every_private_method_is_pinned():
    """A misspelled name would silently add an attribute, or override nothing."""
    variables = vars(SyncObj(None, [], SyncObjConf(autoTick=False), transport=Transport("a", {})))
    for name in private_names(ADAPTER.read_text()) - {"_RAFT_STATE", "_COMMAND_TYPE"}:
        if name not in variables:
            assert getattr(SyncObj, name).__qualname__ in FINGERPRINTS


def test_the_protocol_is_composed_of_objects_without_inheritance():
    subclasses = [
        node.name
        for path in ADAPTER.parent.glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ClassDef) and set(map(ast.unparse, node.bases)) - {"Protocol"}
    ]
    assert subclasses == ["_HookedSyncObj"]


def test_the_library_elects_replicates_commits_and_applies():
    called = set()

    def record(frame: Any, event: str, _argument: object) -> None:
        if event == "call" and frame.f_globals["__name__"] == "pysyncobj.syncobj":
            called.add(frame.f_code.co_name)

    results = []
    sys.setprofile(record)
    try:
        leader = ScriptedReplica.leader([0, 1])
        leader.connect()
        leader.core.applier.propose(b"x", lambda *outcome: results.append(outcome))
        leader.tick()
        leader.receive_response(B, 1, 4, success=True)
        leader.tick()
        ScriptedReplica([0]).receive_append(B, 1, 1, [1], commit=2)
    finally:
        sys.setprofile(None)
    assert results == [(3, None)]
    assert called >= {
        "_onTick",
        "__onMessageReceived",
        "__onBecomeLeader",
        "_checkCommandsToApply",
        "__sendAppendEntries",
        "__sendNextNodeIdx",
        "__applyLogEntries",
    }


@pytest.mark.parametrize(
    "extra", [{"transmission": "finish", "data": b"."}, {"serialized": (b".", True, True)}]
)
def test_fields_that_the_library_would_unpickle_do_not_reach_it(
    extra: dict[str, Any], monkeypatch: pytest.MonkeyPatch
):
    """The schema lets unknown fields through, for the sake of later versions."""
    for name in ("load", "loads"):
        monkeypatch.setattr(pysyncobj.pickle, name, lambda _data: pytest.fail("unpickled"))
    follower = ScriptedReplica([0])
    follower.handle(B, messages.check(append_entries(1, 1, 0, [(COMMAND, 2, 1)], 1) | extra))
    assert follower.terms == [0, 1]


def test_a_forwarded_command_does_not_reach_the_library():
    leader = ScriptedReplica.leader([0, 1])
    leader.handle(B, {"type": "apply_command", "command": COMMAND})
    leader.core.applier.propose(b"ours", lambda *_: None)
    leader.tick()
    assert leader.journal[2:] == [(b"\0ours", 3, 1)]


# The parts that are replaced, because the library's cannot run beside the release.


@pytest.mark.parametrize("command", [b"\0\x93entry", b"\2" + membership.encode(build_members("a"))])
def test_the_library_cannot_execute_the_entries_of_a_released_log(command: bytes):
    library = ScriptedReplica([0]).raft._library
    with pytest.raises(IndexError) as failure:
        SyncObj._SyncObj__doApplyCommand(library, command)
    assert failure.traceback[-1].path.name == "pickle.py"


def test_the_release_cannot_read_the_librarys_membership_changes():
    library = ScriptedReplica([0]).raft._library
    library.conf.dynamicMembershipChange = True
    library.addNodeToCluster(D)
    command, _ = library._SyncObj__commandsQueue.get_nowait()
    with pytest.raises(DataDirectoryError):
        membership.decode(command[1:])


def test_the_release_refuses_the_librarys_snapshot_messages():
    leader = ScriptedReplica.leader([0, 1])
    leader.journal.rebase(3, 1)
    leader.raft.next_index[B] = 2
    recipients, message = {B}, {}

    def keep_first(_node: object, sent: dict[str, Any]) -> None:
        message.update(sent)
        recipients.clear()

    leader.raft._outbox.send_append = keep_first
    leader.raft.send_entries(recipients, is_broadcast=False)
    assert "serialized" in message
    with pytest.raises(messages.BadMessage, match="prevLogIdx is missing"):
        messages.check(message)


def test_importing_the_adapter_leaves_the_socket_module_working():
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"
