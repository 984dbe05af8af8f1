"""Source rules that the linters do not cover, chiefly the determinism of the core."""

import ast
import re
import subprocess
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "raftalloc"
MODULE_NAMES_BANNED = ("util", "utils", "common", "helpers", "misc")

CORE_NAMES_BANNED = ("set", "frozenset", "float", "complex")
CORE_CALLS_BANNED = (
    "hash",
    "id",
    "open",
    "input",
    "print",
    "eval",
    "exec",
    "vars",
    "globals",
    "__import__",
)
CORE_IMPORTS_BANNED = (
    "time",
    "datetime",
    "random",
    "uuid",
    "secrets",
    "os",
    "asyncio",
    "threading",
    "logging",
    "socket",
)
# Rounding or order may differ between machines. argsort is checked separately.
CORE_ATTRIBUTES_BANNED = (
    "float16", "float32", "float64", "longdouble", "mean", "average", "std", "var", "median", "percentile", "quantile",
    "true_divide", "divide", "reciprocal", "sqrt", "log", "log2", "exp", "linspace", "argpartition",
)  # fmt: skip


def exceptions_are_not_swallowed(tree: ast.Module) -> Iterator[str]:
    """Forbid `except: pass` and `suppress(Exception)`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ExceptHandler) and all(
            isinstance(line, ast.Pass) for line in node.body
        ):
            yield f"{node.lineno}: an exception is dropped; handle it, or suppress that one with a reason"
        if isinstance(node, ast.Call) and _called(node) == "suppress":
            too_wide = [a for a in node.args if _name(a) in ("Exception", "BaseException")]
            if too_wide or not node.args:
                yield f"{node.lineno}: suppress is too broad; name a specific exception"


def no_asserts_with_effects(tree: ast.Module) -> Iterator[str]:
    """Forbid side effects in assertions, which `python -O` removes."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Assert):
            for inner in ast.walk(node.test):
                if isinstance(inner, ast.NamedExpr | ast.Await | ast.Yield):
                    yield f"{node.lineno}: an assert has an effect"


def core_is_deterministic(tree: ast.Module) -> Iterator[str]:
    """Forbid sets, hash, id, floats, true division, clocks, files and coroutines."""
    for node in ast.walk(tree):
        violation = _impurity(node)
        if violation:
            yield f"{getattr(node, 'lineno', 0)}: {violation} in the core"


def _impurity(node: ast.AST) -> str:
    match node:
        case ast.Set() | ast.SetComp():
            return "a set"
        case ast.Constant(value=float() | complex()):
            return "a float"
        case ast.BinOp(op=ast.Div()) | ast.AugAssign(op=ast.Div()):
            return "true division"
        case ast.Name(id=name) if name in CORE_NAMES_BANNED:
            return name
        case ast.Attribute(attr=name) if name in CORE_ATTRIBUTES_BANNED:
            return f".{name}"
        case ast.Attribute(value=ast.Name(id="np" | "numpy"), attr="partition"):
            return "np.partition (tie order depends on the CPU)"
        case ast.Call(func=ast.Name(id=name)) if name in CORE_CALLS_BANNED:
            return f"{name}()"
        case ast.Call(func=ast.Attribute(attr="argsort")) if not _is_stable(node):
            return "argsort without kind='stable' (tie order depends on the CPU)"
        case ast.AsyncFunctionDef() | ast.Await() | ast.AsyncFor() | ast.AsyncWith():
            return "a coroutine"
        case ast.Global():
            return "a mutable global"
        case ast.Import(names=names):
            return next(
                (f"import {n.name}" for n in names if _root(n.name) in CORE_IMPORTS_BANNED), ""
            )
        case ast.ImportFrom(module=module) if _root(module or "") in CORE_IMPORTS_BANNED:
            return f"from {module} import"
    return ""


def _is_stable(call: ast.Call) -> bool:
    values = [k.value for k in call.keywords if k.arg == "kind"]
    return any(isinstance(v, ast.Constant) and v.value == "stable" for v in values)


def _root(module: str) -> str:
    return module.partition(".")[0]


def _called(call: ast.Call) -> str:
    return call.func.attr if isinstance(call.func, ast.Attribute) else _name(call.func)


def _name(node: ast.expr) -> str:
    return node.id if isinstance(node, ast.Name) else ""


def _modules(*folders: Path) -> list[Path]:
    found = [path for folder in folders for path in sorted(folder.rglob("*.py"))]
    return [path for path in found if "api/v1" not in path.as_posix()]


def _violations(rule: Callable[[ast.Module], Iterator[str]], paths: list[Path]) -> list[str]:
    assert paths
    return [
        f"{path.relative_to(ROOT)}:{violation}"
        for path in paths
        for violation in rule(ast.parse(path.read_text(encoding="utf-8")))
    ]


def _project_files() -> list[Path]:
    """Return the project's files, including new ones, except ignored and generated files."""
    with tempfile.TemporaryDirectory() as empty:
        git = ["git"]
        if not (ROOT / ".git").exists():  # A download has ignore rules, but no repository.
            git += ["--git-dir", empty, "--work-tree", str(ROOT)]
            subprocess.run(["git", "init", "--quiet", "--bare", empty], check=True)
        command = [*git, "ls-files", "--cached", "--others", "--exclude-standard"]
        listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    paths = [ROOT / name for name in listed.stdout.splitlines()]
    generated = ROOT / "raftalloc/api/v1"
    return [path for path in paths if path.is_file() and generated not in path.parents]


@pytest.mark.slow
def test_no_swallowed_exceptions_or_assertions_with_effects():
    def rules(tree):
        yield from exceptions_are_not_swallowed(tree)
        yield from no_asserts_with_effects(tree)

    assert _violations(rules, _modules(PACKAGE, ROOT / "scripts", ROOT / "tools")) == []


def test_core_is_deterministic():
    assert _violations(core_is_deterministic, _modules(PACKAGE / "core")) == []


def test_no_module_has_a_generic_name():
    assert [p for p in _modules(PACKAGE, ROOT / "tools") if p.stem in MODULE_NAMES_BANNED] == []


def test_tools_do_not_import_tests():
    imports = re.compile(r"^ *(from|import) tests\b", re.MULTILINE)
    assert [p for p in _modules(ROOT / "tools") if imports.search(p.read_text("utf-8"))] == []


@pytest.mark.slow
def test_no_unfinished_work_markers():
    markers = re.compile(r"\bTODO\b|\bFIXME\b|\bXXX\b|\bHACK\b")
    assert _lines_that_match(markers) == []


@pytest.mark.slow
def test_no_private_paths_or_host_names():
    # Each branch starts with a literal, so that the search can skip ahead.
    private = re.compile(
        r"/(?<![\w.$}*]/)(?:home|root|Users|work)/|\.(?<=[\w.-]\.)(?:corp|internal|lan)\b"
    )
    assert _lines_that_match(private) == []


def _lines_that_match(pattern: re.Pattern[str]) -> list[str]:
    found = []
    for path in _project_files():
        try:
            lines = path.read_text(encoding="utf-8").splitlines()
        except UnicodeDecodeError:
            continue  # a binary file
        found += [
            f"{path.relative_to(ROOT)}:{n}: {line}"
            for n, line in enumerate(lines, 1)
            if pattern.search(line)
        ]
    return found


SCRIPTS = [
    path for path in sorted((ROOT / "scripts").iterdir()) if path.is_file() and not path.suffix
]


@pytest.mark.parametrize("script", [*SCRIPTS, ROOT / ".ci/run"], ids=lambda path: path.name)
def test_script_is_executable_and_parses(script):
    text = script.read_text(encoding="utf-8")
    shell = "bash" if "bash" in text.splitlines()[0] else "sh"
    assert subprocess.run([shell, "-n", str(script)], check=False).returncode == 0
    assert script.stat().st_mode & 0o111


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (exceptions_are_not_swallowed, "try:\n    f()\nexcept ValueError:\n    pass"),
        (exceptions_are_not_swallowed, "with suppress(Exception):\n    f()"),
        (no_asserts_with_effects, "assert (n := f())"),
        (core_is_deterministic, "x = {1, 2}"),
        (core_is_deterministic, "x = {n for n in y}"),
        (core_is_deterministic, "x = set(y)"),
        (core_is_deterministic, "x = hash(y)"),
        (core_is_deterministic, "x = open(y)"),
        (core_is_deterministic, "x = 0.5"),
        (core_is_deterministic, "x = a / b"),
        (core_is_deterministic, "x /= b"),
        (core_is_deterministic, "x = y.astype(np.float64)"),
        (core_is_deterministic, "x = np.argsort(y)"),
        (core_is_deterministic, "x = np.partition(y, 3)"),
        (core_is_deterministic, "def f():\n    import time"),
        (core_is_deterministic, "from datetime import datetime"),
        (core_is_deterministic, "async def f(): ..."),
    ],
)
def test_rule_reports_violation(rule, source):
    assert len(list(rule(ast.parse(source)))) >= 1


def test_rules_accept_valid_code():
    source = "def f(id: int) -> int:\n    assert id > 0\n    return id // 2\n"
    source += "order = np.argsort(x, kind='stable')\nhead = text.partition('.')"
    rules = (
        exceptions_are_not_swallowed,
        no_asserts_with_effects,
        core_is_deterministic,
    )
    assert [c for rule in rules for c in rule(ast.parse(source))] == []


def test_no_test_file_is_imported():
    """Shared helpers belong in a support module."""
    imports_a_test = re.compile(r"^\s*(from|import) tests(\.\w+)*(\.| import )test_", re.MULTILINE)
    sources = [*(ROOT / "tests").rglob("*.py"), *(ROOT / "tools").rglob("*.py")]
    assert [path for path in sources if imports_a_test.search(path.read_text())] == []
