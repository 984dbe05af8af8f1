"""No command or field reaches the log before every replica can decode it."""

from base64 import b64decode
from dataclasses import replace

import pytest

from raftalloc.core.codec.entries import decode_entry
from raftalloc.core.model import required_rules as served
from raftalloc.core.model.commands import SetQueue
from raftalloc.core.model.rules import PREVIOUS_RULES, RULES
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.throttling.throttle import SetRateLimit
from tests.compat import surface
from tests.core.support.commands import allocate
from tools.support.released_rules import (
    ADDED_COMMANDS,
    ADDED_FIELDS,
    RECOVERY_COMMANDS,
    drop_newer_fields,
    required_rules,
)
from tools.support.releases import RULES_VERSIONS

SCHEMAS = {
    0: {},
    1: dict(surface.load("command_schemas")),
    **{
        RULES_VERSIONS[release]: dict(surface.load(f"{release}/surface")["command_schemas"])
        for release in surface.LATER_RELEASES
    },
    max(RULES): dict(surface.command_schemas()),
}
RECORDS = {"inputs": 1} | {
    f"{release}/records": RULES_VERSIONS[release] for release in surface.LATER_RELEASES
}


def added_paths(old, new, prefix):
    """Yield the paths of the fields that a schema appends to an older one, at any depth."""
    if isinstance(new, str):
        return
    for old_item, item in zip(old, new, strict=False):
        if old_item != item and isinstance(item[0], str) and len(item) == 3:
            yield from added_paths(old_item[1], item[1], f"{prefix}.{item[0]}")
        else:
            yield from added_paths(old_item, item, prefix)
    for name, _type, _default in new[len(old) :]:
        yield f"{prefix}.{name}"


@pytest.mark.parametrize("version", RULES)
def test_every_added_command_is_listed(version):
    listed = {command.__name__ for command in ADDED_COMMANDS.get(version, ())}
    exempt = {command.__name__ for command in RECOVERY_COMMANDS}
    assert listed == SCHEMAS[version].keys() - SCHEMAS[version - 1].keys() - exempt


@pytest.mark.parametrize("version", RULES)
def test_every_added_field_is_listed(version):
    listed = {
        f"{command.__name__}.{path}"
        for command, paths in ADDED_FIELDS.get(version, {}).items()
        for path in paths
    }
    old, new = SCHEMAS[version - 1], SCHEMAS[version]
    assert listed == {path for name in old for path in added_paths(old[name], new[name], name)}


@pytest.mark.parametrize(("source", "version"), RECORDS.items())
def test_released_commands_need_no_newer_rules(source, version):
    entry = decode_entry(b64decode(surface.load(source)["commands"]))
    # A version that adds no command or field, such as 7, is required by none.
    last_change = min(each for each in SCHEMAS if SCHEMAS[each] == SCHEMAS[version])
    commands = [each.command for each in entry.envelopes]
    if source == "0.9.0/records":  # Its examples lack the one field that it added.
        limit = next(each for each in commands if isinstance(each, SetRateLimit))
        commands.append(replace(limit, spec=replace(limit.spec, nested=True)))
    assert max(map(required_rules, commands)) == last_change
    assert set(map(served.required_rules, commands)) == {PREVIOUS_RULES}


def test_nested_field_raises_the_required_version():
    request = allocate("agent", cpu=1)
    assert required_rules(request) == 1
    assert required_rules(replace(request, terms=PlacementSpec(exclusive=True))) == 2


def test_only_newer_settings_are_dropped():
    settings = SetQueue(depth=2, cpu_threshold=80)
    assert drop_newer_fields(settings, 1) == (SetQueue(depth=2), ["cpu_threshold"])
    assert drop_newer_fields(settings, 2) == (settings, [])
