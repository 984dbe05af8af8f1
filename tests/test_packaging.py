"""The installed package stands alone. scripts/check-install tests a real installation."""

import ast
import re
import tomllib

from raftalloc.cli.registry import load_all
from scripts.reference import ROOT
from scripts.reference.pages import walk_commands

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
DOCS_PAGE = re.compile(r"docs/\S+\.md")


def test_plain_install_has_the_compiled_path():
    assert any(each.startswith("numba") for each in PROJECT["dependencies"])
    assert PROJECT["optional-dependencies"]["fast"] == []


def test_every_dependency_has_a_lower_bound():
    assert [each for each in PROJECT["dependencies"] if not re.search("[>=]=", each)] == []


def test_readme_states_the_supported_python_versions():
    versions = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
    assert f"Python {versions[0]} to {versions[-1]}" in (ROOT / "README.md").read_text("utf-8")


def test_help_and_messages_do_not_cite_uninstalled_docs():
    texts = [command.help for _, command in walk_commands(load_all())]
    for path in (ROOT / "raftalloc").rglob("*.py"):
        if DOCS_PAGE.search(source := path.read_text(encoding="utf-8")):
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts += [
                f"{path.name}: {node.value}"
                for node in nodes
                if isinstance(node, ast.Constant) and node not in docstrings
            ]
    assert list(filter(DOCS_PAGE.search, texts)) == []
