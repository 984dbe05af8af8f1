"""The import contracts, which scripts/lint enforces, cover every package."""

import configparser
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def test_every_package_has_its_layer():
    contracts = configparser.ConfigParser()
    contracts.read(ROOT / ".importlinter")
    layers = contracts["importlinter:contract:layers"]
    assert layers["exhaustive"] == "True"
    placed = layers["layers"].replace("|", " ").replace(":", " ").split()
    packages = {
        path.name for path in (ROOT / "raftalloc").iterdir() if (path / "__init__.py").is_file()
    }
    modules = {path.stem for path in (ROOT / "raftalloc").glob("*.py")} - {"__init__"}
    assert sorted(placed) == sorted(packages | modules)


def test_types_are_shipped():
    assert (ROOT / "raftalloc/py.typed").is_file()
