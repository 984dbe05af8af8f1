"""Pin the public Python names, so that none is added or removed by accident."""

import ast
import inspect
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import raftalloc
from raftalloc import errors

ROOT = Path(__file__).resolve().parent.parent

PUBLIC = [
    "Affinity",
    "Allocation",
    "AllocationLost",
    "Alternative",
    "CallOutcome",
    "ErrorScope",
    "Client",
    "Compacted",
    "ConfigChange",
    "ConfigError",
    "Constraint",
    "DataDirectoryError",
    "Elasticity",
    "Forbidden",
    "GangLayout",
    "GangRole",
    "GpuCard",
    "HistoryPeriod",
    "HistoryRecord",
    "InvalidRequest",
    "KindQuota",
    "KindUtilization",
    "MisplacedAllocation",
    "NoLeader",
    "Node",
    "NotLeader",
    "Occurrence",
    "Operator",
    "OutcomeUnknown",
    "Overloaded",
    "PendingRequest",
    "Permit",
    "Policy",
    "Pool",
    "PoolMembers",
    "PoolMove",
    "Priority",
    "QueueSettings",
    "QuotaUsage",
    "RaftallocError",
    "RateBucket",
    "RateLimit",
    "RateLimited",
    "RateLimiter",
    "Refusal",
    "Rejected",
    "ReplicaFailed",
    "Reservation",
    "ResourceManager",
    "ResourceRequest",
    "Spread",
    "SyncAllocation",
    "SyncRateLimiter",
    "SyncReservation",
    "SyncResourceManager",
    "Terms",
    "TimelineEvent",
    "TlsFiles",
    "TokenUsage",
    "Toleration",
    "Unauthenticated",
    "Unavailable",
    "UtilizationMetrics",
    "__version__",
    "current_allocation",
]


def test_public_names_are_pinned():
    assert sorted(raftalloc.__all__) == sorted(PUBLIC)


@pytest.mark.parametrize("name", PUBLIC)
def test_public_name_is_importable_and_documented(name):
    found = getattr(raftalloc, name)
    if inspect.isclass(found):
        assert found.__name__ == name
        assert inspect.getdoc(found)


def test_type_checking_imports_match_the_exports():
    tree = ast.parse((ROOT / "raftalloc/__init__.py").read_text(encoding="utf-8"))
    seen = [
        alias.asname or alias.name
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("raftalloc.")
        for alias in node.names
    ]
    assert sorted([*seen, "__version__"]) == sorted(PUBLIC)


def test_every_exception_is_public():
    kinds = [
        n
        for n, kind in vars(errors).items()
        if inspect.isclass(kind) and issubclass(kind, Exception)
    ]
    assert [name for name in kinds if name not in raftalloc.__all__] == []


def test_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        _ = raftalloc.nonsense


def test_public_methods_have_docstrings():
    undocumented = [
        f"{name}.{method}"
        for name in PUBLIC
        if inspect.isclass(kind := getattr(raftalloc, name))
        for method, member in vars(kind).items()
        if not method.startswith("_")
        and (inspect.isfunction(member) or isinstance(member, property | classmethod))
        and not inspect.getdoc(member)
    ]
    assert undocumented == []


def test_version_is_the_same_everywhere():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert raftalloc.__version__ == project["version"]


@pytest.mark.parametrize(
    ("module", "unwanted"),
    [
        ("raftalloc", "grpc numpy typer rocksdict pysyncobj"),
        ("raftalloc.manager", "raftalloc.agent raftalloc.core.model.commands numpy psutil pynvml"),
        ("raftalloc.core.machine", "grpc typer rocksdict pysyncobj asyncio"),
        ("raftalloc.storage.process", "grpc typer pysyncobj numpy"),
    ],
)
def test_importing_a_part_does_not_import_the_rest(module, unwanted):
    script = f"import sys, {module}; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert [name for name in unwanted.split() if name in loaded.stdout.split()] == []
