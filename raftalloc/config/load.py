"""Build a `Config` from cluster.toml and the environment.

`RAFTALLOC_<SECTION>_<OPTION>` overrides an option, as in `RAFTALLOC_LOGGING_LEVEL=debug`.
"""

from __future__ import annotations

import os
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftalloc.config.options import SECTIONS, Address, Config, Replica
from raftalloc.config.quotas import LIMITS, NESTED, parse_limits
from raftalloc.config.source import Source

if TYPE_CHECKING:
    from collections.abc import Mapping

ENVIRONMENT_PREFIX: Final = "RAFTALLOC_"
REPLICA_COUNTS: Final = range(1, 8)
_ADDRESSES: Final = ("grpc", "raft", "http")


def load_config(path: str | Path, environment: Mapping[str, str] | None = None) -> Config:
    """Read cluster.toml and apply overrides from `environment` (default: `os.environ`).

    A relative `storage.data_dir` is resolved against the file's directory. Raises ConfigError.
    """
    source = Source.read(Path(path), os.environ if environment is None else environment)
    source.reject_unknown_keys((), ("cluster", "replicas", *SECTIONS))
    source.reject_unknown_keys(("cluster",), ("id",))
    if not source.has(("cluster", "id")):
        raise source.error(
            ("cluster",), "id is required", 'add a cluster name, such as id = "agents"'
        )
    cluster_id = source.name(("cluster", "id"))
    config = _build_config(source, cluster_id, Path(path).resolve().parent)
    return replace(config, replicas=_load_replicas(source, config), path=str(path))


def embedded_config(data_dir: str | Path, environment: Mapping[str, str] | None = None) -> Config:
    """Configure an embedded replica from the defaults and environment overrides."""
    source = Source.empty(os.environ if environment is None else environment)
    config = _build_config(source, "embedded", Path.cwd())
    storage = replace(config.storage, data_dir=str(Path(data_dir).absolute()))
    return replace(config, storage=storage)


def env_var_name(section: str, key: str) -> str:
    """Return the name of the environment variable that overrides an option."""
    return f"{ENVIRONMENT_PREFIX}{section}_{key}".upper()


def _build_config(source: Source, cluster_id: str, base: Path) -> Config:
    """Load every section, validate related options together and resolve paths."""
    _reject_unknown_variables(source)
    sections: dict[str, Any] = {name: _load_section(source, name) for name in SECTIONS}
    config = Config(cluster_id, **sections)
    _check_timing(source, config)
    storage = replace(config.storage, data_dir=str(base / config.storage.data_dir))
    # A TLS directory from the environment is relative to the working directory, not the file.
    tls_base = Path.cwd() if env_var_name("tls", "directory") in source.environment else base
    tls = replace(config.tls, directory=str(tls_base / config.tls.directory))
    return replace(config, storage=storage, tls=tls, quotas=parse_limits(source))


def _load_section(source: Source, name: str) -> object:
    """Load one section. The environment overrides the file, which overrides the defaults."""
    section_type = SECTIONS[name]
    options = fields(section_type)
    nested = NESTED if name == LIMITS else ()
    source.reject_unknown_keys((name,), (*(item.name for item in options), *nested))
    values: dict[str, int | str] = {}
    for item in options:
        path, variable = (name, item.name), env_var_name(name, item.name)
        if not source.has(path, variable):
            continue
        if item.type == "int":
            bounds = item.metadata["low"], item.metadata["high"]
            values[item.name] = source.integer(path, variable, *bounds)
        elif item.metadata["weighted"]:
            values[item.name] = source.weighted(path, variable, item.metadata["choices"])
        else:
            values[item.name] = source.string(path, variable, item.metadata["choices"])
    return section_type(**values)


def _reject_unknown_variables(source: Source) -> None:
    """Reject misspelled `RAFTALLOC_<SECTION>_*` variables. Other variables are ignored."""
    known = {
        env_var_name(section, item.name)
        for section, section_type in SECTIONS.items()
        for item in fields(section_type)
    }
    source.reject_unknown_variables(known, tuple(env_var_name(section, "") for section in SECTIONS))


def _load_replicas(source: Source, config: Config) -> tuple[Replica, ...]:
    """Load the replicas and check that all their addresses are distinct."""
    table = source.table(("replicas",))
    if len(table) not in REPLICA_COUNTS:
        raise source.error(
            ("replicas",),
            f"has {len(table)} replicas",
            "configure 1 to 7, preferably 1, 3 or 5 (an even count adds no fault tolerance)",
        )
    used_addresses: dict[Address, str] = {}
    reasons = _loopback_reasons(config)
    return tuple(_load_replica(source, replica_id, used_addresses, reasons) for replica_id in table)


def _loopback_reasons(config: Config) -> dict[str, str]:
    """Map each address key to the reason it must be loopback, or to "" if unrestricted."""
    without_tls = 'TLS is off; set [tls] mode = "mutual"' if config.tls.mode == "off" else ""
    http = 'the HTTP port has no TLS or authentication; set [http] beyond_loopback = "allow"'
    allowed = config.http.beyond_loopback == "allow"
    return {"grpc": without_tls, "raft": without_tls, "http": "" if allowed else http}


def is_reserved_replica_id(replica_id: str) -> bool:
    """Return whether the id would clash with the name of a CA or client certificate."""
    return replica_id in ("ca", "client") or replica_id.startswith("client-")


def _load_replica(
    source: Source,
    replica_id: str,
    used_addresses: dict[Address, str],
    loopback_reasons: Mapping[str, str],
) -> Replica:
    """Load one replica and add its addresses to `used_addresses`."""
    table_path = ("replicas", replica_id)
    source.check_name(table_path, replica_id)
    if is_reserved_replica_id(replica_id):
        problem = f"the name {replica_id} is reserved for CA and client certificates"
        raise source.error(table_path, problem, 'use another name, such as "n1"')
    source.reject_unknown_keys(table_path, _ADDRESSES)
    addresses = []
    for key in _ADDRESSES:
        path = (*table_path, key)
        if not source.has(path):
            raise source.error(table_path, f"has no {key} address", f'add {key} = "127.0.0.1:PORT"')
        address = Address(*source.address(path, loopback_reason=loopback_reasons[key]))
        if address in used_addresses:
            problem = f"{address} is already the {used_addresses[address]}"
            raise source.error(path, problem, "use a different port")
        used_addresses[address] = f"{key} address of {replica_id}"
        addresses.append(address)
    return Replica(replica_id, *addresses)


def _check_timing(source: Source, config: Config) -> None:
    """Require a non-empty election timeout range that starts above three heartbeats."""
    raft = config.raft
    if raft.election_max_ms <= raft.election_min_ms:
        raise source.error(
            ("raft", "election_max_ms"),
            f"{raft.election_max_ms} must be greater than election_min_ms ({raft.election_min_ms})",
            "increase it so that election timeouts can be randomized",
        )
    if raft.election_min_ms <= 3 * raft.heartbeat_ms:
        raise source.error(
            ("raft", "election_min_ms"),
            f"{raft.election_min_ms} must be more than 3 times heartbeat_ms ({raft.heartbeat_ms})",
            "increase it or reduce heartbeat_ms",
        )
