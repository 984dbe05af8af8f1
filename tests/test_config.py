"""Loading and validating the cluster configuration."""

import json
import re
from dataclasses import fields
from pathlib import Path

import pytest

from raftalloc.config import Address, embedded_config, env_var_name, find_client_tls, load_config
from raftalloc.config.options import SECTIONS
from raftalloc.errors import ConfigError
from raftalloc.security.files import TlsFiles

EXAMPLE = Path(__file__).resolve().parents[1] / "cluster.toml"
ONE_REPLICA = """\
[cluster]
id = "c"

[replicas.n1]
grpc = "127.0.0.1:1001"
raft = "127.0.0.1:1002"
http = "127.0.0.1:1003"
"""


def write_config(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "cluster.toml"
    path.write_text(text)
    return path


def load_error(tmp_path: Path, text: str, environment: dict[str, str] | None = None) -> str:
    path = write_config(tmp_path, text)
    with pytest.raises(ConfigError) as caught:
        load_config(path, environment or {})
    return str(caught.value).replace(str(path), "FILE")


def test_example_is_three_replicas_on_loopback_with_the_defaults():
    config = load_config(EXAMPLE, {})
    assert [each.replica_id for each in config.replicas] == ["n1", "n2", "n3"]
    assert config.endpoints() == ("127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003")
    assert config.replica("n2").http == Address("127.0.0.1", 7202)
    for name, kind in SECTIONS.items():
        if name not in ("storage", "tls", "roles"):
            assert getattr(config, name) == kind(), name
    assert config.roles == SECTIONS["roles"](default="none")  # New clusters start closed.


def test_example_documents_every_option_with_its_default():
    text = EXAMPLE.read_text()
    for name, kind in SECTIONS.items():
        section = re.search(rf"^\[{name}\]\n(.*?)(?=^\[|\Z)", text, re.M | re.S)
        assert section, f"[{name}] is missing"
        for option in fields(kind):
            # The example uses the certificates that `raftalloc up` creates.
            changed = {("tls", "directory"): "local/certs", ("roles", "default"): "none"}
            default = changed.get((name, option.name), option.default)
            shown = f'"{default}"' if isinstance(default, str) else str(default)
            line = rf"^(# )?{option.name} = {re.escape(shown)}$"
            assert re.search(line, section[1], re.M), f"{name}.{option.name} = {shown} is missing"


def test_example_describes_every_option_with_its_unit_and_allowed_values():
    text = EXAMPLE.read_text()
    for name, kind in SECTIONS.items():
        section = text.partition(f"\n[{name}]\n")[2].partition("\n[")[0]
        _summary, *blocks = (block.splitlines() for block in section.split("\n\n"))
        comments = {lines[-1].removeprefix("# ").split()[0]: lines[:-1] for lines in blocks}
        for option in fields(kind):
            description, *lines = comments[option.name]
            assert not re.match(r"# \w+: ", description), option.name
            low, high, choices = (option.metadata[key] for key in ("low", "high", "choices"))
            if option.type == "int":
                upper = "or more" if high == 1 << 50 else f"to {high}"
                assert f"# Range: {low} {upper}" in lines, option.name
                assert any(line.startswith("# Unit: ") for line in lines), option.name
            elif choices:
                assert "# Values: " + ", ".join(f'"{each}"' for each in choices) in lines


def test_example_with_everything_uncommented_is_the_same_configuration(tmp_path):
    text = re.sub(r"^# ([a-z_]+ = )", r"\1", EXAMPLE.read_text(), flags=re.M)
    full, plain = load_config(write_config(tmp_path, text), {}), load_config(EXAMPLE, {})
    for name in SECTIONS:
        if name not in ("storage", "tls"):
            assert getattr(full, name) == getattr(plain, name)


def test_relative_data_dir_is_resolved_against_the_file(tmp_path):
    config = load_config(write_config(tmp_path, ONE_REPLICA + '[storage]\ndata_dir = "d"\n'), {})
    assert config.data_directory("n1") == str(tmp_path / "d" / "n1")


def test_environment_overrides_the_file(tmp_path):
    path = write_config(
        tmp_path, ONE_REPLICA + '[logging]\nlevel = "error"\n[limits]\nwatchers = 7\n'
    )
    config = load_config(path, {"RAFTALLOC_LOGGING_LEVEL": "debug"})
    assert config.logging.level == "debug"
    assert config.limits.watchers == 7
    assert load_config(path, {"RAFTALLOC_LIMITS_WATCHERS": "8"}).limits.watchers == 8


def test_unrelated_variables_with_the_prefix_are_ignored(tmp_path):
    assert (
        load_config(write_config(tmp_path, ONE_REPLICA), {"RAFTALLOC_ENDPOINTS": "x"}).cluster_id
        == "c"
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[cluster\n", "FILE:1: "),
        (ONE_REPLICA + "[limits]\nwatchers = 1 2\n", "FILE:9: "),
        (ONE_REPLICA + "[limits]\nwatchers = 1\nwatchers = 2\n", "FILE:10: "),
        (ONE_REPLICA + "\n[limts]\n", "FILE:9: limts: unknown key; did you mean limits?"),
        (
            ONE_REPLICA + "[limits]\n\nmesage_bytes = 1\n",
            "FILE:10: limits.mesage_bytes: unknown key; did you mean message_bytes?",
        ),
        (
            ONE_REPLICA + "[limits]\nwatchers = 0\n",
            "FILE:9: limits.watchers: 0 is out of range; use 1 to 65536",
        ),
        (
            ONE_REPLICA + "[limits]\nwatchers = true\n",
            "FILE:9: limits.watchers: True is not an integer",
        ),
        (
            ONE_REPLICA + "[limits]\nwatchers = 1.5\n",
            "FILE:9: limits.watchers: 1.5 is not an integer",
        ),
        (
            ONE_REPLICA + "[limits]\nwatchers = [\n 1,\n]\n",
            "FILE:9: limits.watchers: [1] is not an integer",
        ),
        (ONE_REPLICA + 'limits.watchers = "x"\n', "FILE:8: "),
        (
            ONE_REPLICA + '[placement]\npolicy = "best"\n',
            "FILE:9: placement.policy: 'best' is not a valid choice; did you mean best_fit?",
        ),
        (
            ONE_REPLICA + '[placement]\npolicy = "fgd=2,sprad=1"\n',
            "FILE:9: placement.policy: 'sprad' is not a valid choice; did you mean spread?",
        ),
        (
            ONE_REPLICA + '[placement]\npolicy = "fgd=2,spread=0"\n',
            "FILE:9: placement.policy: spread needs a weight from 1 to 100; ",
        ),
        (
            ONE_REPLICA + '[placement]\npolicy = "fgd=2,fgd=1"\n',
            "FILE:9: placement.policy: 'fgd=2,fgd=1' repeats a policy; list each policy once",
        ),
        (
            ONE_REPLICA + '[logging]\nlevel = ""\n',
            "FILE:9: logging.level: '' is not a valid choice",
        ),
        (
            ONE_REPLICA + "[raft]\nelection_max_ms = 200\n",
            "FILE:9: raft.election_max_ms: 200 must be greater than election_min_ms (300)",
        ),
        (
            ONE_REPLICA + "[raft]\nheartbeat_ms = 100\n",
            "FILE:8: raft.election_min_ms: 300 must be more than 3 times heartbeat_ms (100)",
        ),
        (ONE_REPLICA.replace('id = "c"', ""), "FILE:1: cluster: id is required"),
        (
            ONE_REPLICA.replace('"c"', '"c/../d"'),
            "FILE:2: cluster.id: 'c/../d' is not a valid name",
        ),
        (
            ONE_REPLICA.replace("1003", "1002"),
            "FILE:7: replicas.n1.http: 127.0.0.1:1002 is already the raft address of n1",
        ),
        (
            ONE_REPLICA.replace("127.0.0.1:1002", "0.0.0.0:1002"),
            "FILE:6: replicas.n1.raft: 0.0.0.0 is a wildcard or multicast address",
        ),
        (
            ONE_REPLICA.replace("127.0.0.1:1002", "10.0.0.1:1002") + '[tls]\nmode = "off"\n',
            "FILE:6: replicas.n1.raft: 10.0.0.1 is not a loopback address, and TLS is off",
        ),
        (
            ONE_REPLICA.replace("127.0.0.1:1001", "10.0.0.1:1001") + '[tls]\nmode = "off"\n',
            "FILE:5: replicas.n1.grpc: 10.0.0.1 is not a loopback address, and TLS is off",
        ),
        (
            ONE_REPLICA.replace("127.0.0.1:1003", "10.0.0.1:1003"),
            "FILE:7: replicas.n1.http: 10.0.0.1 is not a loopback address, and the HTTP port has no",
        ),
        (
            ONE_REPLICA.replace("replicas.n1", "replicas.client"),
            "FILE:4: replicas.client: the name client is reserved",
        ),
        (
            ONE_REPLICA.replace("127.0.0.1:1002", "10.0.0.256:1002"),
            "FILE:6: replicas.n1.raft: host '10.0.0.256' is not an IP address or DNS name",
        ),
        (
            ONE_REPLICA.replace("127.0.0.1:1002", "n1.test:1002") + '[tls]\nmode = "off"\n',
            "FILE:6: replicas.n1.raft: n1.test is not a loopback address, and TLS is off",
        ),
        (
            ONE_REPLICA + 'raft_listen = "0.0.0.0:1002"\n[tls]\nmode = "off"\n',
            "FILE:8: replicas.n1.raft_listen: 0.0.0.0 is not a loopback address, and TLS is off",
        ),
        (
            ONE_REPLICA + 'grpc_listen = "127.0.0.1:1002"\n',
            "FILE:8: replicas.n1.grpc_listen: 127.0.0.1:1002 is already the raft address of n1",
        ),
        (ONE_REPLICA.replace(":1002", ":0"), "FILE:6: replicas.n1.raft: port 0 is out of range"),
        (
            ONE_REPLICA.replace(":1002", ""),
            "FILE:6: replicas.n1.raft: '127.0.0.1' is not a valid address",
        ),
        (
            ONE_REPLICA.replace('http = "127.0.0.1:1003"', ""),
            "FILE:4: replicas.n1.http: is required",
        ),
        (
            ONE_REPLICA.replace("http", "htp"),
            "FILE:7: replicas.n1.htp: unknown key; did you mean http?",
        ),
        (
            ONE_REPLICA.replace("replicas.n1", 'replicas."n 1"'),
            "FILE:4: replicas.n 1: 'n 1' is not a",
        ),
        ('[cluster]\nid = "c"\n', "FILE:1: replicas: has 0 replicas"),
        ('replicas = 3\n[cluster]\nid = "c"\n', "FILE:1: replicas: is not a table"),
    ],
)
def test_error_names_the_line_and_a_remedy(tmp_path, text, expected):
    problem = load_error(tmp_path, text)
    assert expected in problem
    assert "; " in problem, "the error has no remedy"


def test_more_than_seven_replicas_are_rejected(tmp_path):
    one = ONE_REPLICA.partition("\n\n")[2]
    more = [one.replace("n1", f"n{n}").replace(":100", f":{n}00") for n in range(2, 9)]
    assert "has 8 replicas; configure 1 to 7" in load_error(tmp_path, ONE_REPLICA + "\n".join(more))


def test_bad_variable_is_named(tmp_path):
    problem = load_error(tmp_path, ONE_REPLICA, {"RAFTALLOC_LIMITS_WATCHERS": "many"})
    assert problem.startswith("environment: RAFTALLOC_LIMITS_WATCHERS: 'many' is not an integer")
    problem = load_error(tmp_path, ONE_REPLICA, {"RAFTALLOC_LIMITS_WACHERS": "3"})
    assert problem.endswith("unknown variable; did you mean RAFTALLOC_LIMITS_WATCHERS?")


def test_variable_cannot_turn_off_tls_beyond_loopback(tmp_path):
    exposed = ONE_REPLICA.replace("127.0.0.1:1001", "10.0.0.1:1001")
    assert "TLS is off" in load_error(tmp_path, exposed, {"RAFTALLOC_TLS_MODE": "off"})


def test_conflicting_variable_is_named(tmp_path):
    problem = load_error(tmp_path, ONE_REPLICA, {"RAFTALLOC_RAFT_ELECTION_MAX_MS": "200"})
    assert problem.startswith("environment: RAFTALLOC_RAFT_ELECTION_MAX_MS: 200 must be greater")


def test_file_that_cannot_be_read_is_named(tmp_path):
    with pytest.raises(ConfigError, match=r"nothing\.toml: cannot be read: No such file"):
        load_config(tmp_path / "nothing.toml", {})
    with pytest.raises(ConfigError, match="Is a directory"):
        load_config(tmp_path, {})


def test_invalid_utf8_is_reported_with_its_line(tmp_path):
    path = tmp_path / "cluster.toml"
    path.write_bytes(b'[cluster]\nid = "\xff"\n')
    with pytest.raises(ConfigError, match=r"cluster\.toml:2: is not UTF-8"):
        load_config(path, {})


def test_oversized_file_is_rejected(tmp_path):
    path = tmp_path / "cluster.toml"
    path.write_bytes(b"#" * (17 << 20))
    with pytest.raises(ConfigError, match="is larger than 16777216 bytes"):
        load_config(path, {})


def test_embedded_takes_defaults_and_variables(tmp_path):
    config = embedded_config(tmp_path / "d", {"RAFTALLOC_STORAGE_SNAPSHOT_ENTRIES": "5"})
    assert config.replicas == ()
    assert config.storage.data_dir == str(tmp_path / "d")
    assert config.storage.snapshot_entries == 5
    with pytest.raises(
        ConfigError, match="environment: RAFTALLOC_RAFT_HEARTBEAT_MS: 1 is out of range"
    ):
        embedded_config(tmp_path, {"RAFTALLOC_RAFT_HEARTBEAT_MS": "1"})


def test_unknown_replica_error_lists_the_configured_ones(tmp_path):
    with pytest.raises(ConfigError, match="replica 'n9' not found; use one of: n1"):
        load_config(write_config(tmp_path, ONE_REPLICA), {}).replica("n9")


def test_variable_name_combines_section_and_option():
    assert env_var_name("limits", "message_bytes") == "RAFTALLOC_LIMITS_MESSAGE_BYTES"


def test_remote_addresses_are_accepted_with_tls_and_the_http_opt_in(tmp_path):
    text = ONE_REPLICA.replace("127.0.0.1:1001", "10.0.0.1:1001").replace(
        "127.0.0.1:1002", "[fd00::1]:2"
    )
    text = text.replace("127.0.0.1:1003", "0.0.0.0:1003")
    (tmp_path / "c.toml").write_text(text + '[http]\nbeyond_loopback = "allow"\n')
    config = load_config(tmp_path / "c.toml", {})
    assert config.replica("n1").raft == Address("fd00::1", 2)
    assert config.tls_addresses() == {"n1": ("10.0.0.1", "fd00::1")}


def two_replicas(first: str, second: str, extra: str = "") -> str:
    """Give two replicas the same HTTP address. `first` and `second` lack the port's last digit."""
    return '[cluster]\nid = "c"\n' + "".join(
        f'[replicas.{name}]\ngrpc = "{at}1"\nraft = "{at}2"\nhttp = "127.0.0.1:7201"\n{extra}'
        for name, at in (("n1", first), ("n2", second))
    )


def test_only_different_machines_or_containers_may_bind_the_same_address(tmp_path):
    listen = 'grpc_listen = "0.0.0.0:7001"\nraft_listen = "0.0.0.0:7101"\n'
    config = load_config(
        write_config(tmp_path, two_replicas("nat.test:10", "nat.test:20", listen)), {}
    )
    assert config.endpoints() == ("nat.test:101", "nat.test:201")
    assert config.replica("n2").listen_addresses()["raft"] == Address("0.0.0.0", 7101)
    load_config(write_config(tmp_path, two_replicas("10.0.0.1:10", "ra-1.ra.test:10")), {})
    assert "already the http address" in load_error(
        tmp_path, two_replicas("a.test:10", "a.test:20")
    )
    same = two_replicas("a.test:10", "a.test:10", listen)
    assert "already the grpc address" in load_error(tmp_path, same)


def test_certificate_paths_default_to_the_replica_name(tmp_path):
    (tmp_path / "c.toml").write_text(ONE_REPLICA)
    config = load_config(tmp_path / "c.toml", {})
    expected = TlsFiles(*(str(tmp_path / "certs" / f"{n}.pem") for n in ("ca", "n1", "n1-key")))
    assert config.tls_files("n1") == expected
    assert config.tls_files("client") == TlsFiles.of_client(tmp_path / "certs")
    elsewhere = load_config(
        tmp_path / "c.toml", {"RAFTALLOC_TLS_DIRECTORY": "/etc/x", "RAFTALLOC_TLS_KEY": "/run/key"}
    ).tls_files("n1")
    assert elsewhere == TlsFiles("/etc/x/ca.pem", "/etc/x/n1.pem", "/run/key")
    off = load_config(tmp_path / "c.toml", {"RAFTALLOC_TLS_MODE": "off"})
    assert off.tls_files("n1") is None


def test_client_finds_certificates_in_the_environment_or_the_local_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    endpoints = ["127.0.0.1:1001"]
    assert find_client_tls(endpoints, {}) is None
    assert find_client_tls(endpoints, {"RAFTALLOC_TLS_DIRECTORY": "d"}) == TlsFiles.of_client("d")
    single = {"RAFTALLOC_TLS_CA": "a", "RAFTALLOC_TLS_CERTIFICATE": "b", "RAFTALLOC_TLS_KEY": "c"}
    assert find_client_tls(endpoints, single) == TlsFiles("a", "b", "c")
    with pytest.raises(ConfigError, match="RAFTALLOC_TLS_CERTIFICATE: is required"):
        find_client_tls(endpoints, {"RAFTALLOC_TLS_CA": "a"})
    with pytest.raises(ConfigError, match="set RAFTALLOC_TLS_DIRECTORY"):
        find_client_tls(endpoints, {"RAFTALLOC_TLS_MODE": "mutual"})
    (tmp_path / "local").mkdir()
    (tmp_path / "local" / "group.toml").write_text(ONE_REPLICA)
    record = {"config": str(tmp_path / "local" / "group.toml"), "replicas": {}}
    (tmp_path / "local" / "run.json").write_text(json.dumps(record))
    assert find_client_tls(endpoints, {}) == TlsFiles.of_client(tmp_path / "local" / "certs")
    assert find_client_tls(["localhost:1001"], {}) == TlsFiles.of_client(
        tmp_path / "local" / "certs"
    )
    assert find_client_tls(["127.0.0.1:9"], {}) is None
    assert find_client_tls(endpoints, {"RAFTALLOC_TLS_MODE": "off"}) is None
    (tmp_path / "local" / "run.json").write_text("half")
    assert find_client_tls(endpoints, {}) is None


def test_client_rejects_an_unknown_tls_mode():
    with pytest.raises(ConfigError, match="'mutal' is not a TLS mode"):
        find_client_tls([], {"RAFTALLOC_TLS_MODE": "mutal"})
