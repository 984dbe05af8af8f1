"""Every file reader refuses oversized input before it has read it all."""

import gzip
from pathlib import Path

import pytest

from raftalloc.audit import checkpoints
from raftalloc.audit.chain import BrokenTrail
from raftalloc.cli.commands.simulation import whatif
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.config.document import Document
from raftalloc.config.invitation import read_invitation
from raftalloc.errors import ConfigError, DataDirectoryError, InvalidRequest
from raftalloc.integrations.kubernetes.apiserver.kubeconfig import read_current_context
from raftalloc.replay.traces import fleet
from raftalloc.replay.traces.formats import read_trace
from raftalloc.security.files import TlsFiles
from raftalloc.security.key_sources import read_key_file

HEADER = "job_id,submit_time_s,duration_s,cpu_milli,memory_mib\n"
READERS = {
    "configuration": (Document.read, ConfigError),
    "invitation": (read_invitation, ConfigError),
    "key file": (lambda path: read_key_file(str(path)), ConfigError),
    "certificate": (lambda path: TlsFiles(str(path)).read(), ConfigError),
    "kubeconfig": (lambda path: read_current_context(str(path)), OSError),
    "steps": (lambda path: whatif._read_lines(str(path)), InvalidRequest),
    "trace": (lambda path: list(read_trace(str(path))), InvalidRequest),
    "fleet": (lambda path: fleet.read_fleet(str(path)), InvalidRequest),
}
TRACES = {
    "expands too much": lambda: gzip.compress((HEADER + (" " * 999 + "\n") * 30_000).encode()),
    "16 KiB on average": lambda: (HEADER + ("a," * 400_000 + "\n") * 4).encode(),
    "10001 of 10001 rows": lambda: (HEADER + "a,b,c,d,e\n" * 20_000).encode(),
    "the header has no column": lambda: (HEADER.strip() + ",x" * 3_000).encode(),
}


@pytest.mark.parametrize("name", READERS)
def test_endless_file_is_refused(name):
    read, error = READERS[name]
    with pytest.raises(error):
        read(Path("/dev/zero"))


@pytest.mark.parametrize("message", TRACES)
def test_oversized_trace_is_refused(tmp_path, message):
    (path := tmp_path / "trace").write_bytes(TRACES[message]())
    with pytest.raises(InvalidRequest, match=message):
        list(read_trace(str(path)))


def test_fleet_file_has_a_node_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(fleet, "NODES_MAX", 1)
    (path := tmp_path / "nodes.csv").write_text("node_id,cpu_milli,memory_mib\na,1,1\nb,1,1\n")
    with pytest.raises(InvalidRequest, match="more than 1 nodes"):
        fleet.read_fleet(str(path))


def test_kubeconfig_aliases_are_counted(tmp_path):
    merges = (f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(40))
    (path := tmp_path / "config").write_text("a0: &a0 {k: v}\n" + "".join(merges))
    with pytest.raises(ConfigError, match="too many values"):
        read_current_context(str(path))


def test_deeply_nested_run_file_is_damaged(tmp_path):
    (tmp_path / "run.json").write_text("[" * 200_000)
    with pytest.raises(DataDirectoryError, match="damaged"):
        LocalCluster.find(tmp_path)


def test_oversized_audit_checkpoint_is_not_parsed():
    with pytest.raises(BrokenTrail, match="larger than"):
        checkpoints.parse(checkpoints.PREFIX + b"[{}," * (2 << 20), "export")
