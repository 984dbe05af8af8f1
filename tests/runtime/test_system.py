"""The production implementations of the disk, network, process, clock and random ports."""

import asyncio
import errno
import os
import resource
import signal
import socket
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest
import uvloop

from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.system import (
    SystemClock,
    SystemDisk,
    SystemNet,
    SystemRng,
    SystemSpawn,
    explain_bind_failure,
)
from raftalloc.storage.key_pipe import KeyedSpawner
from tools.support.waiting import until

if TYPE_CHECKING:
    from raftalloc.runtime.ports import Stream
    from raftalloc.runtime.system import SystemChild

DISK = SystemDisk()


def test_write_replaces_a_file(tmp_path):
    path = str(tmp_path / "file")
    assert DISK.read(path) is None
    DISK.write(path, b"one")
    DISK.write(path, b"two")
    assert DISK.read(path) == b"two"
    assert DISK.list(str(tmp_path)) == ["file"], "a temporary file was left behind"


def test_directory_operations_are_idempotent(tmp_path):
    path = str(tmp_path / "a" / "b")
    assert DISK.list(path) == []
    DISK.make_directory(path)
    DISK.make_directory(path)
    DISK.write(f"{path}/file", b"")
    DISK.remove_tree(str(tmp_path / "a"))
    DISK.remove_tree(str(tmp_path / "a"))
    assert DISK.list(str(tmp_path)) == []


def test_free_space_check_leaves_no_file(tmp_path):
    assert DISK.has_free_space(str(tmp_path), 1 << 20)
    assert os.listdir(tmp_path) == []


def test_lock_excludes_other_processes_until_its_holder_exits(tmp_path):
    path = str(tmp_path / "lock")
    program = (
        "import sys, time; from raftalloc.runtime.system import SystemDisk;"
        "release = SystemDisk().lock(sys.argv[1]); print('held', flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", program, path], stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == b"held\n"
        with pytest.raises(DataDirectoryError, match=f"in use by pid {other.pid}"):
            DISK.lock(path)
        other.send_signal(signal.SIGKILL)
        other.wait()
    DISK.lock(path)()


def test_free_port_can_be_bound_and_a_taken_one_cannot(free_ports):
    (port,) = free_ports(1)
    assert SystemNet().can_bind("127.0.0.1", port)
    with socket.create_server(("127.0.0.1", port)):
        assert not SystemNet().can_bind("127.0.0.1", port)


def test_address_of_another_machine_cannot_be_bound():
    assert not SystemNet().can_bind("192.0.2.1", 7000)


def test_random_numbers_are_in_their_range_and_tokens_differ():
    rng = SystemRng()
    assert all(0 <= rng.random() < 1 for _ in range(1000))
    assert len({rng.token(16) for _ in range(100)}) == 100


class Recorder:
    """Records a stream's callbacks."""

    def __init__(self) -> None:
        self.stream: Stream | None = None
        self.received = b""
        self.problems: list[str] = []
        self.drains = 0

    def on_open(self, stream: Stream) -> None:
        self.stream = stream

    def on_data(self, data: memoryview) -> None:
        self.received += bytes(data)

    def on_drain(self) -> None:
        self.drains += 1

    def on_close(self, problem: str) -> None:
        self.problems.append(problem)


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_stream_is_bidirectional_and_reports_backpressure(host, run, free_ports):
    (port,) = free_ports(1)

    async def scenario():
        net, client, server, addresses = SystemNet(), Recorder(), Recorder(), list[str]()

        def admit(address: str) -> Recorder:
            addresses.append(address)
            return server

        close = net.listen(host, port, admit, lambda error: None)
        net.connect(host, port, client)
        await until(lambda: client.stream and server.stream)
        assert client.stream is not None
        assert server.stream is not None
        assert not client.stream.is_self_connected
        server.stream.write(b"welcome")
        await until(lambda: client.received == b"welcome")
        client.stream.write(b"x" * (16 << 20))
        assert client.stream.is_full
        await until(lambda: len(server.received) == 16 << 20)
        await until(lambda: client.drains == 1)
        assert not client.stream.is_full
        client.stream.abort()
        await until(lambda: client.problems and server.problems)
        close()
        assert addresses == [host]

    run(scenario())


def test_connection_that_is_not_admitted_is_closed(run, free_ports):
    (port,) = free_ports(1)

    async def scenario():
        net, recorder = SystemNet(), Recorder()
        close = net.listen("127.0.0.1", port, lambda address: None, lambda error: None)
        net.connect("127.0.0.1", port, recorder)
        await until(lambda: recorder.problems)
        close()
        close()
        rejected = Recorder()
        net.connect("127.0.0.1", port, rejected)
        await until(lambda: rejected.problems)
        assert rejected.stream is None

    run(scenario())


def test_name_is_resolved_for_each_connection(run, free_ports, monkeypatch):
    (port,) = free_ports(1)
    records: list[str] = []

    def getaddrinfo(host: str, *_: object, **__: object) -> list[tuple]:
        if not records:
            raise socket.gaierror(socket.EAI_NONAME, f"{host} is unknown")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, 0)) for each in records]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    async def scenario():
        net, unknown = SystemNet(), Recorder()
        assert "cannot be resolved" in explain_bind_failure("peer.test", port)
        net.connect("peer.test", port, unknown)
        await until(lambda: unknown.problems)
        assert "peer.test is unknown" in unknown.problems[0]
        for listening, *stale in (["127.0.0.2"], ["127.0.0.3", "127.0.0.2"]):
            records[:] = [listening]
            server, client = Recorder(), Recorder()
            close = net.listen("peer.test", port, lambda _, server=server: server, lambda _: None)
            records[:] = [*stale, listening]
            net.connect("peer.test", port, client)
            await until(lambda server=server, client=client: server.stream and client.stream)
            assert client.stream is not None
            client.stream.abort()
            await until(lambda server=server: server.problems)
            close()

    run(scenario())


def test_address_that_this_machine_lacks_is_not_reported_as_in_use():
    assert "not an address of this machine" in explain_bind_failure("192.0.2.1", 7001)


def test_listener_survives_descriptor_exhaustion(run, free_ports):
    (port,) = free_ports(1)

    async def scenario():
        net, errors, recorders = SystemNet(), list[OSError](), list[Recorder]()

        def admit(address: str) -> Recorder:
            recorders.append(Recorder())
            return recorders[-1]

        close = net.listen("127.0.0.1", port, admit, errors.append)
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        with socket.socket() as caller:
            caller.setblocking(False)
            resource.setrlimit(resource.RLIMIT_NOFILE, (caller.fileno() + 1, limits[1]))
            try:
                await asyncio.get_running_loop().sock_connect(caller, ("127.0.0.1", port))
                await until(lambda: errors)
                assert recorders == []
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            await until(lambda: recorders and recorders[0].stream)
        await until(lambda: recorders[0].problems)
        assert errors[0].errno == errno.EMFILE
        close()

    run(scenario())


async def _fill_pipe(child: SystemChild) -> None:
    for _ in range(100):
        await child.send(b"x" * 100_000)


def test_child_exchanges_frames_and_exits_when_its_input_closes(tmp_path, run):
    async def scenario():
        child = await KeyedSpawner(SystemSpawn()).start_child(
            "raftalloc.storage.process", [str(tmp_path), "g"]
        )
        assert await child.receive()
        assert child.pid != os.getpid()
        await child.stop()
        with pytest.raises(EOFError):
            await child.receive()
        with pytest.raises(EOFError):
            await _fill_pipe(child)

    run(scenario())


def test_sleeping_and_calling_later_happen_in_order(run):
    async def scenario():
        clock, calls = SystemClock(), []
        clock.call_later(0.02, lambda: calls.append("later"))
        clock.call_soon(lambda: calls.append("soon"))
        clock.call_later(0.01, lambda: calls.append("never")).cancel()
        started = clock.monotonic()
        await clock.sleep(0.04)
        assert calls == ["soon", "later"]
        assert clock.monotonic() - started >= 0.04
        assert clock.wall_ms() > 1_600_000_000_000

    run(scenario())


@pytest.mark.parametrize("run_loop", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_child_killed_during_a_send_raises_end_of_file(run_loop):
    async def scenario():
        child = await SystemSpawn().start_child("timeit", ["import time; time.sleep(600)"])
        sending = asyncio.create_task(child.send(bytes(8 << 20)))
        await asyncio.sleep(0)
        os.kill(child.pid, signal.SIGKILL)
        with pytest.raises(EOFError):
            await sending
        with pytest.raises(EOFError):
            await child.receive()
        with pytest.raises(EOFError):
            await child.send(b"more")
        await child.kill()

    run_loop(scenario())
