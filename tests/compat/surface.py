"""Describe, as JSON values, the names and bytes that this build stores, sends or prints.

The files in golden/ hold the output of these functions at release 0.1.0, and golden/VERSION/ at later ones. Never
regenerate them: a difference means that existing data, a mixed-version cluster or a user's program would break.
"""

import ast
import json
from base64 import b64decode
from dataclasses import MISSING, fields, is_dataclass
from hashlib import sha256
from pathlib import Path
from typing import get_args, get_type_hints
from unittest.mock import MagicMock

import msgpack

import raftalloc
from raftalloc import errors
from raftalloc.cli.commands.demo.report import Report
from raftalloc.cli.local_cluster import GroupError
from raftalloc.client.handles.rebalance import MoveResult, Plan
from raftalloc.client.rpc.channels import Untrusted, WrongName
from raftalloc.core.codec.entries import (
    CHAIN_START,
    decode_entry,
    decode_events,
    encode_events,
    next_chain,
)
from raftalloc.core.codec.snapshot_reader import decode_state
from raftalloc.core.codec.snapshot_writer import encode_state
from raftalloc.core.encoding.fingerprints import fingerprint
from raftalloc.core.encoding.layout import Layout
from raftalloc.core.machine import apply
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Command
from raftalloc.core.model.events import Event
from raftalloc.raft.offline import LogSummary
from raftalloc.raft.transport.base import Transport
from raftalloc.raft.transport.messages import SCHEMAS
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Header
from raftalloc.server.convert.events import detail_json
from raftalloc.server.restore import RestoreResult
from raftalloc.service.fsm.indexing import build_index_keys, event_attributes
from raftalloc.service.fsm.recovery import Manifest
from raftalloc.service.peers.gossip import Gossip
from raftalloc.storage.backups import BackupHeader
from tools.support.releases import RELEASES

GOLDEN = Path(__file__).with_name("golden")
LATER_RELEASES = list(RELEASES)[1:]
"""The releases whose recordings are in directories named for them."""
PACKAGE = Path(raftalloc.__file__).parent


def load(name):
    return json.loads((GOLDEN / f"{name}.json").read_text(encoding="utf-8"))


def differences(released, current, path=""):
    """Yield changes other than new dictionary keys and appended list items."""
    if isinstance(released, list) and isinstance(current, list):
        released, current = dict(enumerate(released)), dict(enumerate(current))
    if isinstance(released, dict) and isinstance(current, dict):
        for key, value in released.items():
            if key in current:
                yield from differences(value, current[key], f"{path}/{key}")
            else:
                yield f"{path}/{key} is missing"
    elif released != current:
        yield f"{path} changed from {released!r} to {current!r}"


def _input(name, source="inputs"):
    return b64decode(load(source)[name])


def _schema(hint):
    """Describe a type by structure. The class names of nested records are not stored, so they are omitted."""
    if is_dataclass(hint):
        hints = get_type_hints(hint)
        return [[item.name, _schema(hints[item.name]), _default(item)] for item in fields(hint)]
    if get_args(hint):
        return [_schema(argument) for argument in get_args(hint)]
    return "..." if hint is Ellipsis else hint.__name__


def _default(item):
    """Defaults are part of the format, because a field at its default is neither written nor hashed."""
    if item.default is MISSING:
        return "required"
    return "record" if is_dataclass(item.default) else repr(item.default)


def _json_keys(hint):
    if is_dataclass(hint):
        return {name: _json_keys(inner) for name, inner in get_type_hints(hint).items()}
    return {key: value for inner in get_args(hint) for key, value in _json_keys(inner).items()}


def command_schemas():
    return [[kind.__name__, _schema(kind)] for kind in get_args(Command)]


def event_schemas():
    return [[kind.__name__, _schema(kind)] for kind in get_args(Event)]


def command_fingerprints(source="inputs"):
    """Fingerprint one command of each type, with no field at its default."""
    records = [item.command for item in decode_entry(_input("commands", source)).envelopes]
    return {type(one).__name__: f"{fingerprint(Layout(type(one)), one):016x}" for one in records}


def event_rendering(source="inputs"):
    """Return the filter values, index keys and detail JSON of each event type. All three use reflection."""
    return [
        [
            list(event_attributes(item.event)),
            dict.fromkeys(build_index_keys([item]), True),
            json.loads(detail_json(item.event)),
        ]
        for item in decode_events(_input("events", source))
    ]


def rejection_codes():
    return {
        value: True
        for value in vars(rejections).values()
        if isinstance(value, str) and value.isupper()
    }


def table_columns():
    return [
        list(column) for column in decode_state(_input("genesis")).allocations.table.widths.items()
    ]


def records_serialized_by_name():
    records = {
        "wal header": Header,
        "snapshot manifest": Manifest,
        "backup head": BackupHeader,
        "restore --json": RestoreResult,
        "log verify --json": LogSummary,
        "rebalance --json": Plan,
        "rebalance --json, applied": MoveResult,
        "demo report": Report,
    }
    return {use: _json_keys(record) for use, record in records.items()}


def exception_names():
    """Map each exception to its bases. The names appear in gRPC metadata and CLI JSON."""
    return {
        kind.__name__: {base.__name__: True for base in kind.__mro__[1:-3]}
        for kind in (*vars(errors).values(), GroupError, Untrusted, WrongName)
        if isinstance(kind, type) and issubclass(kind, errors.RaftallocError)
    }


def raft_messages():
    return {
        kind: {name: item.type.__name__ for name, item in items.items()}
        for kind, items in SCHEMAS.items()
    }


def gossip_keys():
    source = MagicMock(requested_second=0, local=0)
    source.first_index.return_value = source.local_ms.return_value = 0
    message = msgpack.unpackb(
        Gossip(
            digests=source, skips=source, clocks=source, rules=source, version=""
        ).build_message()
    )
    return {key: type(value).__name__ for key, value in message.items()}


def pysyncobj_callbacks():
    """Return the camelCase methods, which pysyncobj calls by name."""
    names = (*vars(Journal), *vars(Transport))
    return {name: True for name in names if name[0].islower() and not name.islower()}


SECTIONS = (
    command_schemas,
    event_schemas,
    command_fingerprints,
    event_rendering,
    rejection_codes,
    table_columns,
    records_serialized_by_name,
    exception_names,
    raft_messages,
    gossip_keys,
    pysyncobj_callbacks,
)


def decide_log(entries):
    """Apply base64 log entries to the release's initial state, and digest the events and every state."""
    state, chain, states, sections = decode_state(_input("genesis")), CHAIN_START, sha256(), set()
    for index, data in enumerate(map(b64decode, entries), 1):
        result = apply(state, decode_entry(data), index)
        chain = next_chain(chain, index, data, encode_events(result.events))
        encoded = encode_state(state)
        states.update(encoded)
        sections.update(msgpack.unpackb(encoded, strict_map_key=False)[2])
    return {"sections": sorted(sections), "events": chain.hex(), "states": states.hexdigest()}


def syntax_nodes(directory):
    for path in sorted(directory.rglob("*.py")):
        yield from ast.walk(ast.parse(path.read_text(encoding="utf-8")))


def string_literals(nodes):
    return {
        node.value
        for node in nodes
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
