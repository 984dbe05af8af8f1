"""Configuration options: a dataclass per section of cluster.toml and a field per option.

Types, defaults and bounds are declared here. The `cluster.toml` in the project root documents each
option, and a test keeps the two in sync. Durations are in milliseconds and sizes in bytes unless
the name gives another unit.
"""

import os
import re
from dataclasses import astuple, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from raftalloc.errors import ConfigError
from raftalloc.security.files import TlsFiles
from raftalloc.security.names import is_dialable
from raftalloc.values.settings import (
    QUEUE_BOUNDS,
    Backfill,
    Order,
    Preemption,
    Reclaim,
    Reset,
    choice_names,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.config.source import Section
    from raftalloc.security.keyring import Keyring

EMBEDDED_REPLICA: Final = "local"
NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")
WEIGHT_MAX: Final = 100
"""Maximum weight of one placement policy in a weighted list."""
_ADDRESS: Final = re.compile(r"(?:\[([0-9a-fA-F:]+)\]|([^:\[\]]+)):([0-9]{1,5})")
_DAY_MS: Final = 86_400_000


def option(
    default: int | str,
    *,
    low: int = 0,
    high: int = 1 << 50,
    choices: tuple[str, ...] = (),
    weighted: bool = False,
) -> Any:  # As with dataclasses.field, the field's annotation gives the type.
    """Declare an option. With `weighted`, it also accepts several choices, as in `a=2,b=1`."""
    allowed = {"low": low, "high": high, "choices": choices, "weighted": weighted}
    return field(default=default, metadata=allowed)


class _Options:
    """Methods that `dataclass` would otherwise compile for each section, whenever a command starts."""

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash(tuple(vars(self).values()))

    def __repr__(self) -> str:
        values = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({values})"


@dataclass(frozen=True, eq=False, repr=False)
class Storage(_Options):
    """Data location, snapshot interval and event retention."""

    data_dir: str = option("raftalloc-data")
    event_store: str = option("process", choices=("process", "inline"))
    snapshot_entries: int = option(10_000, low=1)
    retention_days: int = option(0, low=0, high=36_500)
    retention_gb: int = option(10, low=0, high=1 << 20)
    rollup_days: int = option(400, low=0, high=36_500)
    rollup_gb: int = option(10, low=0, high=1 << 20)
    archive_dir: str = option("")


_POLICIES: Final = (
    "best_fit",
    "first_fit",
    "worst_fit",
    "balanced",
    "fgd",
    "spread",
    "least_waste",
)


@dataclass(frozen=True, eq=False, repr=False)
class Placement(_Options):
    """The default placement policy."""

    policy: str = option("best_fit", choices=_POLICIES, weighted=True)


def _queue_option(name: str, default: int) -> Any:
    """Declare an option with the bounds that the API has for it."""
    low, high = QUEUE_BOUNDS[name]
    return option(default, low=low, high=high)


@dataclass(frozen=True, eq=False, repr=False)
class Queue(_Options):
    """Initial queue settings. After bootstrap, change them with `raftalloc queue set`."""

    order: str = option("priority_with_fairshare", choices=choice_names(Order))
    ageing_ms: int = _queue_option("ageing_ms", 3_600_000)
    backfill: str = option("conservative", choices=choice_names(Backfill))
    backfill_depth: int = _queue_option("backfill_depth", 4)
    preemption: str = option("none", choices=choice_names(Preemption))
    reclaim: str = option("none", choices=choice_names(Reclaim))
    grace_ms: int = _queue_option("grace_ms", 30_000)
    min_run_ms: int = _queue_option("min_run_ms", 60_000)
    preemptions_per_hour: int = _queue_option("preemptions_per_hour", 60)
    half_life_ms: int = _queue_option("half_life_ms", 0)
    reset: str = option("none", choices=choice_names(Reset))
    past_weight: int = _queue_option("past_weight", 0)
    cpu_threshold: int = _queue_option("cpu_threshold", 0)
    memory_threshold: int = _queue_option("memory_threshold", 0)
    lost_timeout_ms: int = _queue_option("lost_timeout_ms", 0)


@dataclass(frozen=True, eq=False, repr=False)
class Roles(_Options):
    """Rights that apply in addition to the replicated bindings. Lists are separated by commas."""

    default: str = option("none", choices=("none", "viewer", "agent", "legacy"))
    admin: str = option("")
    non_preemptible: str = option("local")
    operator: str = option("local")


@dataclass(frozen=True, eq=False, repr=False)
class Fleet(_Options):
    """Node failure detection."""

    heartbeat_timeout_ms: int = option(10_000, low=500, high=_DAY_MS)


@dataclass(frozen=True, eq=False, repr=False)
class Limits(_Options):
    """Per-replica limits on message size, batch size and concurrency."""

    message_bytes: int = option(4 << 20, low=64 << 10, high=64 << 20)
    concurrent_calls: int = option(4_096, low=16, high=1 << 20)
    batch_commands: int = option(10_000, low=1, high=10_000)
    batch_bytes: int = option(1 << 20, low=64 << 10, high=16 << 20)
    queue_commands: int = option(50_000, low=1, high=1 << 22)
    watchers: int = option(16_384, low=1, high=1 << 16)
    watch_buffer_entries: int = option(4_096, low=16, high=1 << 20)


@dataclass(frozen=True, eq=False, repr=False)
class Raft(_Options):
    """Raft timing and log sizes."""

    heartbeat_ms: int = option(50, low=10, high=10_000)
    election_min_ms: int = option(300, low=50, high=60_000)
    election_max_ms: int = option(600, low=50, high=120_000)
    tail_entries: int = option(10_000, low=0, high=1 << 30)
    tail_bytes: int = option(64 << 20, low=0, high=1 << 36)
    segment_bytes: int = option(64 << 20, low=64 << 10, high=1 << 31)


@dataclass(frozen=True, eq=False, repr=False)
class Timeouts(_Options):
    """Timeouts for calls and for graceful shutdown."""

    call_ms: int = option(10_000, low=100, high=3_600_000)
    shutdown_ms: int = option(5_000, low=0, high=600_000)


@dataclass(frozen=True, eq=False, repr=False)
class Recovery(_Options):
    """Recovery from a log entry that stops every replica."""

    pause_at: int = option(0, high=(1 << 63) - 1)


@dataclass(frozen=True, eq=False, repr=False)
class Upgrade(_Options):
    """Whether the cluster may switch to this release's rules, after which it cannot roll back."""

    rules: str = option("raise", choices=("raise", "hold"))


@dataclass(frozen=True, eq=False, repr=False)
class Logging(_Options):
    """Level and format of the logs on stderr."""

    level: str = option("info", choices=("debug", "info", "warning", "error"))
    format: str = option("console", choices=("console", "json"))


@dataclass(frozen=True, eq=False, repr=False)
class Tls(_Options):
    """Mutual TLS. Paths are relative to `directory`; `{name}` is a replica id or "client"."""

    mode: str = option("mutual", choices=("mutual", "off"))
    directory: str = option("certs")
    ca: str = option("ca.pem")
    certificate: str = option("{name}.pem")
    key: str = option("{name}-key.pem")


@dataclass(frozen=True, eq=False, repr=False)
class Http(_Options):
    """The metrics and health port, which has no TLS or authentication."""

    beyond_loopback: str = option("refuse", choices=("refuse", "allow"))


@dataclass(frozen=True, slots=True, repr=False)
class Encryption:
    """The source of the keys for encryption at rest. No repr: a command may hold a credential."""

    key_file: str = option("")
    key_env: str = option("")
    key_command: str = option("")

    @classmethod
    def from_environment(cls) -> Self:
        """Return the source that the `RAFTALLOC_ENCRYPTION_*` variables name."""
        names = (f"RAFTALLOC_ENCRYPTION_{each.name.upper()}" for each in fields(cls))
        return cls(*(os.environ.get(name, "") for name in names))

    def load(self) -> Keyring:
        """Fetch the keys, or return `NO_ENCRYPTION` without a source. Raises ConfigError."""
        # Deferred: clients read a configuration too, and cryptography is slow to import.
        from raftalloc.security.key_sources import load_keys

        return load_keys(self.key_file, self.key_env, self.key_command)


SECTIONS: Final[Mapping[str, type]] = {
    "storage": Storage,
    "placement": Placement,
    "queue": Queue,
    "roles": Roles,
    "fleet": Fleet,
    "limits": Limits,
    "raft": Raft,
    "timeouts": Timeouts,
    "recovery": Recovery,
    "upgrade": Upgrade,
    "logging": Logging,
    "tls": Tls,
    "http": Http,
    "encryption": Encryption,
}


@dataclass(frozen=True, slots=True)
class Address:
    """An IP address or DNS name, and a port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Split `host:port` or `[host]:port`. Raises ValueError."""
        match = _ADDRESS.fullmatch(text)
        if match is None:
            raise ValueError(f"{text!r} is not an address")
        return cls(match[1] or match[2], int(match[3]))

    def __str__(self) -> str:
        """Format as `127.0.0.1:7001` or `[::1]:7001`."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Replica:
    """A replica's addresses: gRPC API, Raft (peers only) and HTTP (metrics and health).

    Others connect to `grpc` and `raft`. The replica binds them too, unless `grpc_listen` or
    `raft_listen` is set.
    """

    replica_id: str
    grpc: Address
    raft: Address
    http: Address
    token_grpc: Address | None = None
    grpc_listen: Address | None = None
    raft_listen: Address | None = None

    def dialled_hosts(self) -> tuple[str, ...]:
        """Return the hosts that clients and peers connect to, sorted."""
        hosts = {each.host for each in (self.grpc, self.raft, self.token_grpc) if each is not None}
        return tuple(sorted(filter(is_dialable, hosts)))

    def listen_addresses(self) -> dict[str, Address]:
        """Return the addresses to bind, keyed by option name, such as "grpc"."""
        return {
            "grpc": self.grpc_listen or self.grpc,
            "raft": self.raft_listen or self.raft,
            "http": self.http,
            **({"token_grpc": self.token_grpc} if self.token_grpc else {}),
        }


@dataclass(frozen=True, slots=True)
class Config:
    """The complete configuration.

    Attributes:
        replicas: Empty in embedded mode.
        path: The source file, or "" if there is none.
        queue_keys: The queue options that the file or the environment sets.
        quotas: Like `quota_defaults` and `setup`, validated by `raftalloc.server.setup`.
        setup: The sections of replicated settings that the file has, even if they are empty.
        replica_sections: The sections with options that a replica reads only when it starts.
        warnings: Describes the files that were probably meant to apply, but do not.
        is_empty: Whether the file and its includes set nothing.
        api_rate_limit: The request rate of each API provider while `throttling` is on, or "".
    """

    cluster_id: str
    replicas: tuple[Replica, ...] = ()
    storage: Storage = Storage()
    placement: Placement = Placement()
    queue: Queue = Queue()
    roles: Roles = Roles()
    fleet: Fleet = Fleet()
    limits: Limits = Limits()
    raft: Raft = Raft()
    timeouts: Timeouts = Timeouts()
    logging: Logging = Logging()
    tls: Tls = Tls()
    http: Http = Http()
    encryption: Encryption = Encryption()
    path: str = ""
    queue_keys: tuple[str, ...] = ()
    quotas: tuple[Section, ...] = ()
    quota_defaults: Section | None = None
    setup: Mapping[str, Section] = field(default_factory=dict)
    replica_sections: tuple[str, ...] = field(default=(), compare=False)
    throttling: bool = True
    api_rate_limit: str = ""
    recovery: Recovery = Recovery()
    upgrade: Upgrade = Upgrade()
    warnings: tuple[str, ...] = field(default=(), compare=False)
    is_empty: bool = field(default=False, compare=False)

    def replica(self, replica_id: str) -> Replica:
        """Return the replica with this id. Raises ConfigError if it is not configured."""
        for member in self.replicas:
            if member.replica_id == replica_id:
                return member
        known = ", ".join(member.replica_id for member in self.replicas)
        raise ConfigError(f"{self.path}: replica {replica_id!r} not found; use one of: {known}")

    def data_directory(self, replica_id: str) -> str:
        """Return `<storage.data_dir>/<replica id>`."""
        return str(Path(self.storage.data_dir) / replica_id)

    def tls_files(self, name: str) -> TlsFiles | None:
        """Return the TLS files for a replica id or "client", or None if TLS is off."""
        if self.tls.mode == "off":
            return None
        directory = Path(self.tls.directory)
        paths = (
            str(directory / path.replace("{name}", name))
            for path in (self.tls.ca, self.tls.certificate, self.tls.key)
        )
        return TlsFiles(*paths)

    def load_keyring(self, replica_id: str) -> Keyring:
        """Fetch a replica's encryption keys, which may run a command. Raises ConfigError."""
        sources = (source.replace("{name}", replica_id) for source in astuple(self.encryption))
        return Encryption(*sources).load()

    def tls_addresses(self) -> dict[str, tuple[str, ...]]:
        """Map each replica id to the hosts for which its certificate is issued."""
        return {replica.replica_id: replica.dialled_hosts() for replica in self.replicas}

    def endpoints(self) -> tuple[str, ...]:
        """Return the cluster's gRPC addresses in file order."""
        return tuple(str(member.grpc) for member in self.replicas)
