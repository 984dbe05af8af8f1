"""The hosts that network tests run on."""

import socket
import subprocess
import sys

import pytest

from tools.support import namespaces
from tools.support.namespaces import CommandFailed, Network, needs_namespaces

SERVER = """
import socket
server = socket.create_server((socket.gethostname(), 7000))
print(flush=True)
while True:
    connection, (address, _) = server.accept()
    connection.sendall(f"{socket.gethostname()} greets {address}".encode())
    connection.close()
"""
CLIENT = (
    "import socket, sys; print(socket.create_connection((sys.argv[1], 7000)).recv(99).decode())"
)


def serve(host):
    server = host.start(sys.executable, "-c", SERVER, stdout=subprocess.PIPE)
    assert server.stdout.readline() == b"\n"
    return server


@pytest.mark.slow
@needs_namespaces
def test_hosts_reach_each_other_by_name_and_the_test_reaches_them():
    interfaces = socket.if_nameindex()
    with Network("a", "b") as network:
        server = serve(network["a"])
        network.alias("service.example", network["a"])
        for name in ("a", "service.example"):
            greeting = network["b"].run(sys.executable, "-c", CLIENT, name).stdout
            assert greeting == f"a greets {network['b'].address}\n"
        address, port = network["a"].forward(7000).split(":")
        with socket.create_connection((address, int(port))) as connection:
            assert connection.recv(99).startswith(b"a greets")
        assert socket.if_nameindex() == interfaces
    assert server.returncode is not None


@pytest.mark.slow
@needs_namespaces
def test_replaced_host_has_a_new_address_and_loses_its_aliases():
    with Network("a", "b") as network:
        old = network["a"]
        network.alias("service.example", old)
        network.remove_host("a")
        new = network.add_host("a")
        assert new.address != old.address
        assert network["b"].run("getent", "hosts", "a").stdout.split()[0] == new.address
        with pytest.raises(CommandFailed):
            network["b"].run("getent", "hosts", "service.example")


@pytest.mark.slow
@needs_namespaces
def test_closing_kills_processes_that_a_command_left_behind():
    with Network("a") as network:
        command = network["a"].command("sh", "-c", "sleep 600 & echo started")
        parent = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert parent.stdout.readline() == b"started\n"
    assert parent.communicate(timeout=60)[0] == b"", "the pipe closes when sleep has exited"


@pytest.mark.slow
@needs_namespaces
def test_disk_that_a_host_has_seen_can_be_restored_after_a_power_cut(power_disk):
    with Network("a") as network:
        serve(network["a"])
        power_disk.cut()
        power_disk.unmount()
        power_disk.restore()
        (power_disk.mount / "file").write_text("written")
        assert (power_disk.mount / "file").read_text() == "written"


@pytest.mark.parametrize(
    ("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)]
)
def test_machine_without_namespaces_skips_except_in_ci(monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    monkeypatch.setattr(namespaces, "unavailable_reason", lambda: "no root")
    with pytest.raises(outcome, match="no root"):
        namespaces.require()
