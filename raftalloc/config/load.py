"""Build a `Config` from a TOML or YAML file and the environment."""

import os
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftalloc.config import policies
from raftalloc.config.document import Document
from raftalloc.config.options import SECTIONS, Address, Config, Encryption, Replica
from raftalloc.config.quotas import parse_quotas
from raftalloc.config.setup import replica_sections, setup_sections
from raftalloc.config.source import Source, env_var_name
from raftalloc.security.names import is_dialable, is_loopback

if TYPE_CHECKING:
    from collections.abc import Mapping

REPLICA_COUNTS: Final = range(1, 8)
_EMBEDDED_ID: Final = "embedded"
_ADDRESSES: Final = ("grpc", "raft", "http", "token_grpc", "grpc_listen", "raft_listen")
_ADVERTISED: Final = ("grpc", "raft")


def load_config(
    path: str | Path, environment: Mapping[str, str] | None = None, *, embedded: bool = False
) -> Config:
    """Read a file and apply overrides from `environment` (default: `os.environ`).

    With `embedded`, the file may omit both `cluster` and `replicas`. Raises ConfigError.
    """
    source = Source.read(path, os.environ if environment is None else environment)
    values = _validate(source)
    config = _build_config(source, values)
    if not embedded or values.get("cluster") or config.replicas:
        if not values.get("cluster"):
            remedy = "add cluster.id and replicas, or include this file from one that has them"
            raise source.error(("cluster",), "id is required", remedy)
        _check_replicas(source, config)
    return config


def load_connection(path: str | Path) -> Config:
    """Read only the id, replicas, TLS and storage options of a cluster that was started from `path`.

    The replicas have validated the file, so their clients can skip the import of the schema.
    """
    source = Source.read(path, os.environ)
    values = source.values(SECTIONS)
    try:
        needed = {name: values.get(name, {}) for name in ("cluster", "replicas", "tls", "storage")}
        config = _build_config(source, needed)
    except AttributeError, KeyError, TypeError, ValueError:
        return load_config(path)  # The file has been edited since. The schema explains the error.
    return config if config.replicas and config.tls.mode in ("mutual", "off") else load_config(path)


def embedded_config(data_dir: str | Path, environment: Mapping[str, str] | None = None) -> Config:
    """Configure an embedded replica from the defaults and environment overrides."""
    source = Source(Document(), os.environ if environment is None else environment)
    config = _build_config(source, _validate(source))
    return replace(config, storage=replace(config.storage, data_dir=str(Path(data_dir).absolute())))


def is_reserved_replica_id(replica_id: str) -> bool:
    """Return whether the id would clash with the name of a CA or client certificate."""
    return replica_id in ("ca", "client") or replica_id.startswith("client-")


def _validate(source: Source) -> dict[str, Any]:
    if not source.values(SECTIONS):
        return {}
    from raftalloc.config.schema import file as schema

    return schema.validate(schema.ConfigFile, source)


def _build_config(source: Source, values: Mapping[str, Any]) -> Config:
    values = {**values, "queue": policies.queue_options(source, values)}
    throttling = values.get("policies", {}).get("throttling", {})
    config = Config(
        cluster_id=values.get("cluster", {}).get("id", _EMBEDDED_ID),
        replicas=tuple(
            Replica(
                name, **{key: Address.parse(table[key]) for key in _ADDRESSES if table.get(key)}
            )
            for name, table in values.get("replicas", {}).items()
        ),
        path=source.document.file,
        queue_keys=tuple(values["queue"]),
        quotas=parse_quotas(source, values),
        quota_defaults=policies.quota_defaults(source, values),
        setup=setup_sections(source, values),
        replica_sections=replica_sections(values),
        warnings=tuple(source.warnings()),
        is_empty=not source.document.values,
        throttling=throttling.get("enabled", True),
        api_rate_limit=throttling.get("api_rate_limit", ""),
        **{name: _build_section(name, values.get(name, {})) for name in SECTIONS},
    )
    data_dir = source.directory("storage", "data_dir") / config.storage.data_dir
    archive_dir = config.storage.archive_dir and str(
        source.directory("storage", "archive_dir") / config.storage.archive_dir
    )
    # A TLS directory from the environment is relative to the working directory, not the file.
    is_overridden = env_var_name("tls", "directory") in source.environment
    tls_base = Path.cwd() if is_overridden else source.directory("tls", "directory")
    return replace(
        config,
        storage=replace(config.storage, data_dir=str(data_dir), archive_dir=archive_dir),
        tls=replace(config.tls, directory=str(tls_base / config.tls.directory)),
        encryption=_resolve_encryption(source, config.encryption),
    )


def _resolve_encryption(source: Source, encryption: Encryption) -> Encryption:
    """Require at most one source of keys, and make the path of a key file absolute."""
    chosen = [each.name for each in fields(encryption) if getattr(encryption, each.name)]
    if len(chosen) > 1:
        problem = f"conflicts with {chosen[0]}"
        raise source.error(("encryption", chosen[1]), problem, "set only one source of keys")
    if not encryption.key_file:
        return encryption
    is_overridden = env_var_name("encryption", "key_file") in source.environment
    base = Path.cwd() if is_overridden else source.directory("encryption", "key_file")
    return replace(encryption, key_file=os.path.join(base, encryption.key_file))


def _build_section(name: str, table: Mapping[str, Any]) -> Any:
    options = fields(SECTIONS[name])
    return SECTIONS[name](**{each.name: table.get(each.name, each.default) for each in options})


def _check_replicas(source: Source, config: Config) -> None:
    """Check the number of replicas, their names and that their addresses are distinct and safe."""
    if len(config.replicas) not in REPLICA_COUNTS:
        remedy = "configure 1 to 7, preferably 1, 3 or 5 (an even count adds no fault tolerance)"
        raise source.error(("replicas",), f"has {len(config.replicas)} replicas", remedy)
    used: dict[tuple[str, Address], str] = {}
    for replica in config.replicas:
        name = replica.replica_id
        if is_reserved_replica_id(name):
            problem = f"the name {name} is reserved for CA and client certificates"
            raise source.error(("replicas", name), problem, 'use another name, such as "n1"')
        for key in _ADDRESSES:
            path = ("replicas", name, key)
            address = getattr(replica, key)
            if address is None:
                continue
            if fault := _check_exposure(config, key, address):
                raise source.error(path, *fault)
            for scope in _scopes(replica, key):
                if (scope, address) in used:
                    problem = f"{address} is already the {used[scope, address]}"
                    raise source.error(path, problem, "use a different port")
                used[scope, address] = f"{key} address of {name}"


def _scopes(replica: Replica, key: str) -> list[str]:
    """Return where an address must be unique: "" for the cluster, or the machine that binds it."""
    machine = "localhost" if is_loopback(replica.raft.host) else replica.raft.host
    if replica.grpc_listen or replica.raft_listen:
        machine = f"replica {replica.replica_id}"  # Containers can share an advertised host.
    if key not in _ADVERTISED:
        return [machine]
    return [""] if getattr(replica, f"{key}_listen") else ["", machine]


def _check_exposure(config: Config, key: str, address: Address) -> tuple[str, str] | None:
    """Return (problem, remedy) if a replica must not listen on this address."""
    if key == "token_grpc" and config.tls.mode == "off":
        return (
            "needs TLS",
            'remove it, since the grpc port accepts tokens, or set [tls] mode = "mutual"',
        )
    host = address.host
    if is_loopback(host):
        return None
    problem = f"{host} is not a loopback address"
    remedy = f'use "127.0.0.1:{address.port}"'
    if key == "http" and config.http.beyond_loopback != "allow":
        return (
            f"{problem}, and the HTTP port has no TLS or authentication",
            f'{remedy}, or set [http] beyond_loopback = "allow"',
        )
    if key != "http" and config.tls.mode == "off":
        return f"{problem}, and TLS is off", f'{remedy}, or set [tls] mode = "mutual"'
    if key in _ADVERTISED and not is_dialable(host):
        remedy = f"use an address that others can reach, and put this one in {key}_listen"
        return f"{host} is a wildcard or multicast address", remedy
    return None
