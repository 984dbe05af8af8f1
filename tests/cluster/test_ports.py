"""A reserved port stays available to its server, before the first start and across restarts."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftalloc.cli.replicas.ports import HOST, free_ports


def assert_reserved(port):
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind((HOST, port))


def test_consecutive_calls_return_different_ports():
    assert len({*free_ports(5), *free_ports(5)}) == 10


@pytest.mark.slow
def test_processes_that_search_from_the_same_port_get_different_ports():
    program = (
        "import os, sys; os.getpid = lambda: 1;"
        f"from {free_ports.__module__} import {free_ports.__name__} as reserve;"
        "print(*reserve(9), flush=True); sys.stdin.read()"
    )

    def start():
        return subprocess.Popen(
            [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

    with start() as first, start() as second:
        ports = first.stdout.readline().split() + second.stdout.readline().split()
    assert len(set(ports)) == 18


def test_port_is_reserved_before_and_between_server_runs():
    (port,) = free_ports(1)
    for _ in range(2):
        assert_reserved(port)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((HOST, port))
        with socket.create_server((HOST, port)), socket.create_connection((HOST, port)):
            pass


def test_old_reservations_are_dropped_unless_a_server_uses_them():
    descriptors = Path("/proc/self/fd")
    before = len(list(descriptors.iterdir()))
    (port,) = free_ports(1)
    with socket.create_server((HOST, port)):
        for _ in range(50):
            free_ports(10)
    assert_reserved(port)
    assert len(list(descriptors.iterdir())) < before + 200
