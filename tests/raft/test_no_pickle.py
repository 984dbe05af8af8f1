"""Neither raftalloc nor pysyncobj pickles or unpickles network data."""

import ast
import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

import pysyncobj.pickle
import pytest

import raftalloc
from raftalloc.raft.transport.frames import HEADER_BYTES_MAX, Assembler, decode
from raftalloc.security.channel import PlainChannel
from tests.raft.support.replicas import RaftCluster

if TYPE_CHECKING:
    from tests.conftest import Ports, Run

UNSAFE = ("pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle", "jsonpickle")
PACKAGE = Path(raftalloc.__file__).parent


def imports_of(path: Path) -> set[str]:
    """Return the names that a module imports, and its strings, which could be dynamic imports."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        match node:
            case ast.Import(names=names):
                found |= {part for name in names for part in name.name.split(".")}
            case ast.ImportFrom(module=str(module), names=names):
                found |= set(module.split(".")) | {name.name for name in names}
            case ast.Constant(value=str(text)):
                found.add(text)
    return found


@pytest.mark.parametrize("folder", ["raft", "server", "client", "security", "storage", "core"])
def test_no_module_imports_an_unsafe_deserializer(folder: str):
    paths = sorted((PACKAGE / folder).rglob("*.py"))
    assert paths
    assert [str(path) for path in paths if imports_of(path) & set(UNSAFE)] == []


def test_search_finds_nested_and_dynamic_imports(tmp_path: Path):
    path = tmp_path / "module.py"
    for text in (
        "def f():\n    import pickle",
        "from pysyncobj import pickle",
        "import pysyncobj.pickle as p",
        "m = __import__('pickle')",
    ):
        path.write_text(text)
        assert imports_of(path) & set(UNSAFE)


@pytest.mark.slow
def test_running_cluster_sends_only_frames_and_never_pickles(
    tmp_path: Path, run: Run, free_ports: Ports, monkeypatch: pytest.MonkeyPatch
):
    captured: dict[int, list[bytes]] = {}

    def refuse(*_: object, **__: object) -> object:
        raise AssertionError("pysyncobj pickles")

    def receive(self: PlainChannel, data: memoryview) -> list[bytes]:
        captured.setdefault(id(self), []).append(bytes(data))
        channels.append(self)
        return [bytes(data)]

    channels: list[PlainChannel] = []
    monkeypatch.setattr(PlainChannel, "receive", receive)
    for name in ("loads", "dumps", "load", "dump", "to_bytes"):
        monkeypatch.setattr(pysyncobj.pickle, name, refuse)

    async def scenario() -> None:
        cluster = RaftCluster(tmp_path, 3, free_ports(3), tls=False)
        await cluster.start()
        first = await cluster.leader()
        await asyncio.gather(*(first.propose(b"%d" % number) for number in range(200)))
        await first.propose(b"z" * (3 << 20))
        await cluster.converge()
        await cluster.stop(first.replica_id)
        await (await cluster.leader()).propose(b"after")
        await cluster.start(first.replica_id)
        await cluster.converge()
        await cluster.stop()
        assert cluster.fatal == []

    run(scenario())
    kinds = set()
    for pieces in captured.values():
        assembler = Assembler(header_bytes_max=HEADER_BYTES_MAX, body_bytes_max=16 << 20)
        for piece in pieces:
            kinds |= {decode(head, body)["type"] for head, body in assembler.feed(piece)}
    assert {"hello", "append_entries", "next_node_idx", "request_vote", "response_vote"} <= kinds
