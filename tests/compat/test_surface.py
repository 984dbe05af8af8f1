"""Compare this build with values recorded from the releases. Additions pass; renames and reordering fail."""

import re
from pkgutil import resolve_name

import pytest

import raftalloc
from tests.compat import surface
from tests.compat.surface import LATER_RELEASES, differences
from tests.marks import slow_after_first

LOGS = surface.load("logs")


def test_only_additions_are_compatible():
    released = {"a": ["x", "y"]}
    assert not list(differences(released, {"a": ["x", "y", "z"], "b": 1}))
    for changed in ({"b": ["x", "y"]}, {"a": ["y", "x"]}, {"a": ["x"]}, {"a": {0: "x", 1: "y"}}):
        assert list(differences(released, changed))


@pytest.mark.parametrize("section", surface.SECTIONS, ids=lambda section: section.__name__)
def test_released_names_are_unchanged(section):
    name, current = section.__name__, section()
    assert list(differences(surface.load(name), current)) == []
    for release in LATER_RELEASES:
        assert list(differences(surface.load(f"{release}/surface")[name], current, release)) == []


@pytest.mark.parametrize("section", [surface.command_fingerprints, surface.event_rendering])
@pytest.mark.parametrize("release", LATER_RELEASES)
def test_released_records_are_hashed_and_rendered_alike(release, section):
    released = surface.load(f"{release}/records")[section.__name__]
    assert list(differences(released, section(f"{release}/records"))) == []


@pytest.mark.parametrize("name", slow_after_first(LOGS))
def test_log_produces_the_released_events_and_snapshots(name):
    """The logs use idempotency keys and sessions, and reach every snapshot section."""
    assert surface.decide_log(LOGS[name]) == surface.load("log_digests")[name]


@pytest.mark.slow
def test_stored_rejection_strings_are_still_in_the_core():
    """Fields, subjects and number names are stored, including those of limits too large for the logs to reach."""
    current = surface.string_literals(surface.syntax_nodes(surface.PACKAGE / "core"))
    assert set(surface.load("rejection_strings")) - current == set()


def test_released_exports_resolve():
    exports = surface.load("exports")
    for release in LATER_RELEASES:
        exports += surface.load(f"{release}/surface")["exports"]
    assert [name for name in exports if not hasattr(raftalloc, name)] == []


CALL_LOGGER = "raftalloc.calls"
SPAN_NAMESPACES = (
    "apply",
    "batch",
    "cancelled",
    "commit",
    "entry",
    "get",
    "log",
    "outcome",
    "proxy",
    "rejection",
    "request",
    "upstream",
)
"""Tracing names that look like module paths."""


@pytest.mark.slow
def test_module_paths_in_strings_resolve():
    """Lazy imports and child processes name modules in strings, which import checks do not see."""
    literals = surface.string_literals(surface.syntax_nodes(surface.PACKAGE))
    paths = [text for text in literals if re.fullmatch(r"raftalloc(?!\.api\.)(\.\w+)+", text)]
    assert paths
    for path in paths:
        if path.split(".")[1] not in SPAN_NAMESPACES and path != CALL_LOGGER:
            resolve_name(path)
