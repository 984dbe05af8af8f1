"""Stop a program, such as a unit test, from changing the set-up of a cluster that it never chose."""

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

SETUP_METHODS: Final = {
    "Access": (
        "Bind",
        "Unbind",
        "SetRole",
        "DeleteRole",
        "SetDefaultRole",
        "IssueToken",
        "RevokeToken",
        "RevokeCertificate",
        "SetPrincipalLimits",
    ),
    "Analytics": ("SetPrices", "EditPrices"),
    "Fleet": ("RegisterNode", "Cordon", "Uncordon", "Drain", "RemoveNode"),
    "Pools": ("SetPool", "DeletePool", "MoveNodes", "ScalePool"),
    "Queue": ("SetQueue",),
    "Quotas": ("SetQuota", "ApplyQuotas", "EditQuota", "DeleteQuota", "AdjustSpending"),
    "Throttle": ("SetLimit", "EditLimit", "DeleteLimit"),
}
_PATHS: Final = frozenset(
    f"/raftalloc.api.v1.{service}/{name}"
    for service, names in SETUP_METHODS.items()
    for name in names
)
_IS_EXEMPT: Final = ContextVar("raftalloc_setup_exempt", default=False)


def refuse_setup(cluster_directory: str, endpoints: Sequence[str], method: str) -> None:
    """Raise `ConfigError` if a call would change the set-up of a cluster that was found elsewhere."""
    if method in _PATHS and not _IS_EXEMPT.get():
        raise ConfigError(
            f"this program would change the nodes, quotas or settings of your cluster in {cluster_directory}, "
            "which it did not name. For a private allocator, as in a test, create the manager with data_dir; "
            f"to choose that cluster, pass its config_path or set RAFTALLOC_ENDPOINTS={','.join(endpoints)}"
        )


@contextmanager
def allowing_setup() -> Iterator[None]:
    """Exempt the calls of a block, and of the tasks that it starts."""
    token = _IS_EXEMPT.set(True)
    try:
        yield
    finally:
        _IS_EXEMPT.reset(token)
