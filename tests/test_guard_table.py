"""The table of guards names only tests that exist."""

import re
from pathlib import Path

TESTS = Path(__file__).resolve().parent


def test_every_listed_test_exists():
    page = (TESTS / "guards.md").read_text(encoding="utf-8")
    listed = re.findall(r"`([\w/]+\.py)::(\w+)`", page)
    assert listed
    assert [name for file, name in listed if f"def {name}(" not in (TESTS / file).read_text()] == []
