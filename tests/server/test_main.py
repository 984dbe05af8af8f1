"""Startup, startup errors and shutdown of `raftallocd`."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from contextlib import contextmanager
from typing import TYPE_CHECKING

import pytest

from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.config import load_config
from raftalloc.server.main import EXIT_CONFIG, EXIT_DIRECTORY, EXIT_SOFTWARE, main
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import open_replica
from tests.server.support.calls import allocate_request, call_rpc, register

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


START_SECONDS = 30


def write_config(path: Path, ports: list[int]) -> Path:
    names = ("grpc", "raft", "http")
    lines = [f'{name} = "127.0.0.1:{port}"' for name, port in zip(names, ports, strict=True)]
    text = (
        '[cluster]\nid = "t"\n[logging]\nformat = "json"\n[tls]\nmode = "off"\n[replicas.n1]\n'
        + "\n".join(lines)
    )
    (path / "cluster.toml").write_text(text + "\n")
    return path / "cluster.toml"


@contextmanager
def running_daemon(config: Path, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the daemon, and kill it on exit."""
    arguments = [sys.executable, "-m", "raftalloc.server.start", "--config", str(config)]
    log = (config.parent / "log").open("ab")
    process = subprocess.Popen([*arguments, "--replica", "n1", *options], stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait(10)
        log.close()


def http_get(port: int, name: str) -> tuple[int, bytes]:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{name}", timeout=5) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()
    except urllib.error.URLError as error:
        return 0, str(error).encode()


def wait_ready(port: int, config: Path) -> None:
    deadline = time.perf_counter() + START_SECONDS
    while http_get(port, "readyz")[0] != 200:
        assert time.perf_counter() < deadline, (config.parent / "log").read_text()
        time.sleep(0.05)


@pytest.mark.cluster
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.slow
def test_daemon_serves_and_exits_cleanly_on_a_signal(tmp_path, free_ports, number):
    ports = free_ports(3)
    config = write_config(tmp_path, ports)
    with running_daemon(config) as process:
        wait_ready(ports[2], config)
        assert http_get(ports[2], "healthz") == (200, b"ok\n")
        assert b"raftalloc_raft_is_leader" in http_get(ports[2], "metrics")[1]
        process.send_signal(number)
        assert process.wait(20) == 0
    log = (tmp_path / "log").read_text()
    assert "replica is down" in log
    assert "Traceback" not in log


BLOCK_EVENT_LOOP = """
import sys, threading
from raftalloc.server import main, stop_signals

async def hang(*_):
    print("blocked", flush=True)
    threading.Event().wait()

main._publish_readiness = hang
stop_signals.CLOSE_SECONDS_MAX = 0.1
sys.exit(main.main())
"""


@pytest.mark.cluster
@pytest.mark.slow
def test_sigterm_ends_a_daemon_whose_event_loop_is_blocked(tmp_path, free_ports):
    config = write_config(tmp_path, free_ports(3))
    config.write_text(config.read_text() + "[timeouts]\nshutdown_ms = 0\n")
    command = [sys.executable, "-c", BLOCK_EVENT_LOOP, "--config", config, "--replica", "n1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"blocked\n"
            process.terminate()
            _, log = process.communicate(timeout=START_SECONDS)
        finally:
            process.kill()
    assert process.returncode == EXIT_SOFTWARE
    assert b"shutdown has not finished" in log


@pytest.mark.cluster
@pytest.mark.slow
def test_kill_9_loses_nothing_that_was_acknowledged(tmp_path, run, free_ports):
    ports = free_ports(3)
    config = write_config(tmp_path, ports)

    async def grant() -> int:
        transport = GrpcTransport(f"127.0.0.1:{ports[0]}")
        await register(transport)
        response = await call_rpc(transport, "Allocator/Allocate", allocate_request())
        await transport.close()
        return int(response.granted.allocations[0].fencing_token)

    tokens = []
    for _ in range(2):
        with running_daemon(config) as process:
            wait_ready(ports[2], config)
            tokens.append(run(grant()))
            process.kill()
            process.wait(10)
    assert tokens == [1, 2], "the restarted daemon lost the first grant"


@pytest.mark.cluster
@pytest.mark.slow
def test_second_daemon_reports_the_pid_that_holds_the_directory(tmp_path, free_ports):
    ports = free_ports(6)
    config = write_config(tmp_path, ports[:3])
    (tmp_path / "other").mkdir()
    other = write_config(tmp_path / "other", ports[3:])
    data = str(tmp_path / "data")
    with running_daemon(config, "--data-dir", data) as first:
        wait_ready(ports[2], config)
        with running_daemon(other, "--data-dir", data) as second:
            assert second.wait(START_SECONDS) == EXIT_DIRECTORY
        assert f"in use by pid {first.pid}" in (tmp_path / "other" / "log").read_text()
        assert http_get(ports[2], "readyz")[0] == 200


@pytest.mark.slow
def test_longest_election_timeout_starts(tmp_path, free_ports, run):
    config = write_config(tmp_path, free_ports(3))
    timing = "[raft]\nheartbeat_ms = 10000\nelection_min_ms = 60000\nelection_max_ms = 120000\n"
    config.write_text(config.read_text() + timing + '[storage]\nevent_store = "inline"\n')
    failures: list[BaseException] = []

    async def start() -> None:
        replica = await open_replica(
            load_config(config, {}),
            "n1",
            ports=system_ports(),
            directory=str(tmp_path / "data"),
            on_fatal=failures.append,
        )
        await replica.wait_until_leader()
        await replica.close()

    run(start())
    assert failures == []


def run_main(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str]:
    """Run the daemon's main function, and return its exit code and stderr."""
    code = main(arguments)
    return code, capsys.readouterr().err


@pytest.mark.parametrize("row", [0, 1, 2])
def test_port_in_use_is_named(tmp_path, free_ports, capsys, row):
    ports = free_ports(3)
    config = write_config(tmp_path, ports)
    with socket.socket() as taken:
        # An earlier user of the port may have left a connection in TIME_WAIT.
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.bind(("127.0.0.1", ports[row]))
        taken.listen()
        code, problem = run_main(capsys, "--config", str(config), "--replica", "n1")
    assert code == EXIT_CONFIG
    name = ("grpc", "raft", "http")[row]
    assert f"127.0.0.1:{ports[row]}, the {name} address of n1, is in use" in problem
    assert not (tmp_path / "raftalloc-data").exists(), "a data directory was created"


@pytest.mark.parametrize(
    ("answers", "code", "message"),
    [
        (["outage", "outage", "address", "signal", "address"], 0, "replica is up"),
        (["outage", "signal", "outage"], 0, "waiting for name resolution"),
        (["outage", "unknown"], EXIT_CONFIG, "cannot be resolved"),
        (["address", "address", "outage"], EXIT_SOFTWARE, "cannot resolve localhost"),
    ],
)
@pytest.mark.cluster
@pytest.mark.slow
def test_a_dns_outage_is_not_a_configuration_error(tmp_path, free_ports, answers, code, message):
    """The resolver gives `answers` in turn, and repeats the last."""
    config = write_config(tmp_path, free_ports(3))
    config.write_text(config.read_text().replace('raft = "127.0.0.1', 'raft = "localhost'))
    script = f"""
import signal, socket, sys
from raftalloc.server import main
answers, real = {answers}, socket.getaddrinfo
def getaddrinfo(host, *arguments, **options):
    if answers[0] == "signal":
        del answers[0]
        signal.raise_signal(signal.SIGTERM)
    answer = answers.pop(0) if answers[1:] else answers[0]
    if answer != "address":
        raise socket.gaierror(socket.EAI_AGAIN if answer == "outage" else socket.EAI_NONAME, answer)
    return real("127.0.0.1", *arguments, **options)
socket.getaddrinfo, main._DNS_RETRY_SECONDS, sys.modules["numba"] = getaddrinfo, 0.01, None
sys.exit(main.main())
"""
    command = [sys.executable, "-c", script, "--config", config, "--replica", "n1"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, message in done.stderr) == (code, True), done.stderr


def test_invalid_configuration_is_reported_in_one_line(tmp_path, free_ports, capsys):
    config = write_config(tmp_path, free_ports(3))
    code, problem = run_main(capsys, "--config", str(config), "--replica", "n2")
    assert code == EXIT_CONFIG
    assert problem == f"raftallocd: {config}: replica 'n2' not found; use one of: n1\n"
    config.write_text("[cluster\n")
    code, problem = run_main(capsys, "--config", str(config), "--replica", "n1", "--check")
    assert code == EXIT_CONFIG
    assert problem.startswith(f"raftallocd: {config}:1: ")


def test_directory_of_another_cluster_is_rejected_unchanged(tmp_path, free_ports, capsys):
    config = write_config(tmp_path, free_ports(3))
    data = tmp_path / "data"
    data.mkdir()
    identity = '{"format": 1, "cluster_id": "other", "replica_id": "n1"}'
    (data / "identity.json").write_text(identity)
    code, problem = run_main(
        capsys, "--config", str(config), "--replica", "n1", "--data-dir", str(data)
    )
    assert code == EXIT_DIRECTORY
    assert "belongs to cluster 'other', not 't'" in problem
    assert os.listdir(data) == ["identity.json"]
    assert (data / "identity.json").read_text() == identity


@pytest.mark.cluster
@pytest.mark.slow
def test_incomplete_directory_is_rejected(tmp_path, free_ports, run, capsys):
    """A replica without its whole log has forgotten its votes and acknowledgements."""
    ports = free_ports(3)
    config, data = write_config(tmp_path, ports), tmp_path / "data"

    async def register_nodes() -> None:
        transport = GrpcTransport(f"127.0.0.1:{ports[0]}")
        await register(transport)
        await transport.close()

    with running_daemon(config, "--data-dir", str(data)) as process:
        wait_ready(ports[2], config)
        run(register_nodes())
        process.terminate()
        process.wait(10)
    for pattern, message in (
        ("identity.json", "but no identity.json"),
        ("raft/*.wal", "there is no Raft log"),
        ("raft", "the Raft log (raft/) is missing"),
    ):
        damaged = tmp_path / "left"
        shutil.copytree(data, damaged)
        for path in damaged.glob(pattern):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        before = sorted(damaged.glob("raft/*.wal"))
        options = ("--config", str(config), "--replica", "n1", "--data-dir", str(damaged))
        code, problem = run_main(capsys, *options)
        assert (code, message in problem) == (EXIT_DIRECTORY, True), problem
        assert sorted(damaged.glob("raft/*.wal")) == before
        shutil.rmtree(damaged)


def test_checking_a_configuration_starts_nothing(tmp_path, free_ports, capsys):
    config = write_config(tmp_path, free_ports(3))
    assert run_main(capsys, "--config", str(config), "--replica", "n1", "--check") == (0, "")
    assert run_main(capsys, "--config", str(config), "--check") == (0, "")
    assert os.listdir(tmp_path) == ["cluster.toml"]


@pytest.mark.slow
def test_daemon_requires_assertions(tmp_path):
    started = subprocess.run(
        [sys.executable, "-O", "-m", "raftalloc.server.start", "--config", "x", "--replica", "n1"],
        capture_output=True,
        text=True,
        timeout=120,  # With -O, Python first compiles every module again.
        check=False,
    )
    assert started.returncode == 2
    assert "run without -O" in started.stderr


def test_help_lists_the_exit_codes(capsys):
    with pytest.raises(SystemExit) as caught:
        main(["--help"])
    assert caught.value.code == 0
    text = capsys.readouterr().out
    for code in ("70", "73", "78"):
        assert code in text


@pytest.mark.slow
def test_daemon_does_not_import_cli_libraries():
    script = (
        "import sys; from raftalloc.server import start; sys.argv = ['raftallocd', '--help']\n"
        "try: start.main()\n"
        "except SystemExit: print(sorted({'rich', 'pygments'} & set(sys.modules)), file=sys.stderr)"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert "exit codes:" in done.stdout
    assert done.stderr.strip() == "[]"
