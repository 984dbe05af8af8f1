"""Check that generated documentation is current, and that links and examples work."""

import ast
import dataclasses
import inspect
import json
import re
import shlex
import subprocess
import sys
import tomllib
from typing import get_args

import pytest

import raftalloc
from raftalloc.analytics.rollups.measures import MEASURE_NAMES
from raftalloc.cli.registry import load_all
from raftalloc.config.options import SECTIONS
from raftalloc.core.model import events, quantities
from scripts.reference import DOCS, ROOT, site
from scripts.reference.fields import read_list
from scripts.reference.files import generate
from scripts.reference.pages import walk_commands
from tests.doc_examples import README, code_blocks, find_example, read

INDEX = DOCS / "index.md"
PAGES = [README, ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", *sorted(DOCS.rglob("*.md"))]
each_page = pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))


def prose(path):
    return re.sub(r"```.*?```", "", read(path), flags=re.DOTALL)


def anchors(path):
    """Return the heading anchors as GitHub derives them."""
    headings = re.findall(r"^#+ (.+)$", prose(path), re.MULTILINE)
    return [re.sub(r"\]\(.*?\)|[^\w\- ]", "", text.lower()).replace(" ", "-") for text in headings]


def local_links(path):
    for link in re.findall(r"\]\(([^)\s]+)\)", prose(path)):
        target, _, anchor = link.partition("#")
        if "://" not in target:
            yield (path.parent / target).resolve() if target else path, anchor


@pytest.fixture(scope="module")
def commands():
    return dict(walk_commands(load_all()))


def test_generated_files_are_current():
    files = generate()
    assert [path.name for path in files if read(path) != files[path]] == [], "run ./scripts/docs"
    marked = {path for path in DOCS.rglob("*.md") if "<!-- Generated" in read(path)}
    assert marked <= files.keys()


def test_list_in_a_proto_comment_gives_its_entries(tmp_path):
    source = tmp_path / "a.proto"
    source.write_text(
        "  // Items:\n"
        "  //     `A:B`, `C`: One: two\n"
        "  //         three.\n"
        "  //     `D`: Four.\n"
        "  string item = 1;\n"
    )
    entries = [(names, text.split()) for names, text in read_list(str(source), "Items")]
    assert entries == [("`A:B`, `C`", ["One:", "two", "three."]), ("`D`", ["Four."])]
    with pytest.raises(SystemExit, match="Columns"):
        read_list(str(source), "Columns")


def test_every_public_measure_is_in_the_reference():
    source = "protos/raftalloc/api/v1/rollups.proto"
    names = " ".join(
        names for title in ("Levels", "Counts") for names, _ in read_list(source, title)
    )
    assert sorted(re.findall(r"\w+", names)) == sorted(MEASURE_NAMES)


def test_every_configuration_option_is_in_the_reference():
    text = read(DOCS / "reference/configuration.md")
    for section, options in SECTIONS.items():
        body = text.partition(f"## `[{section}]`")[2].partition("\n## ")[0]
        for field in dataclasses.fields(options):
            assert f"| `{field.name}` |" in body, section


@pytest.mark.parametrize("name", raftalloc.__all__)
def test_python_reference_has_every_public_name(name):
    text = read(DOCS / "reference/python.md")
    exported = getattr(raftalloc, name)
    if not inspect.isclass(exported):
        assert f"`{name}`" in text
        return
    section = text.partition(f"\n### {name}\n")[2].partition("\n### ")[0]
    assert section
    builtin_bases = [
        base for base in exported.__mro__ if not base.__module__.startswith("raftalloc")
    ]
    members = set(dir(exported)).difference(*map(dir, builtin_bases))
    words = set(re.findall(r"\w+", section))
    assert sorted(member for member in members - words if not member.startswith("_")) == []


def test_every_event_has_a_docstring():
    # A dataclass without a docstring gets its signature as one.
    assert [e for e in get_args(events.Event) if e.__doc__.startswith(f"{e.__name__}(")] == []


def test_every_command_has_help(commands):
    assert [name for name, command in commands.items() if not (command.help or "").strip()] == []


def test_every_resource_kind_is_listed_with_its_unit_and_scale():
    for kind in quantities.BASE_KINDS:
        row = f"| `{kind}` | {quantities.display_unit(kind)} | {quantities.unit_scale(kind)} |"
        assert row in read(DOCS / "api.md")


@each_page
def test_example_commands_parse(path, commands):
    for line in "".join(code_blocks(path, "sh")).replace("\\\n", " ").splitlines():
        if not line.lstrip().startswith("raftalloc "):
            continue
        _, name, *arguments = shlex.split(line, comments=True)
        command = commands[name]
        while hasattr(command, "commands"):
            context = command.make_context(name, arguments)
            remaining = [*context._protected_args, *context.args]
            name, command, arguments = command.resolve_command(context, remaining)
        command.make_context(name, arguments)


@each_page
def test_python_examples_parse(path):
    for block in code_blocks(path, "python"):
        ast.parse(block)


def test_asyncio_example_gets_a_grant_without_a_cluster(tmp_path):
    example = find_example(DOCS / "guides/python.md", "python", "except Rejected")
    command = [sys.executable, "-W", "error", "-c", example]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stderr
    assert re.fullmatch(r"\S+ 1\n", result.stdout), "expected a node and the first fencing token"


@each_page
def test_links_resolve(path):
    broken = [
        f"{target}#{anchor}"
        for target, anchor in local_links(path)
        if not target.exists() or (anchor and anchor not in anchors(target))
    ]
    assert broken == []


@pytest.mark.parametrize("role", ["Agent author", "Operator", "Auditor"])
def test_reading_path_has_at_most_4000_words(role):
    (row,) = re.findall(rf"(?m)^\| {role} \|.*", read(INDEX))
    pages = re.findall(r"\]\((.+?)\)", row)
    assert 0 < sum(len(read(DOCS / page).split()) for page in pages) <= 4000


def test_index_links_to_every_page():
    assert set(PAGES) - {README, INDEX} - {target for target, _ in local_links(INDEX)} == set()


@pytest.mark.slow
def test_site_builds_with_every_page_in_its_search_index(tmp_path):
    site.build(tmp_path / "site")
    items = json.loads(read(tmp_path / "site/search.json"))["items"]
    indexed = {item["location"].partition("#")[0] for item in items}
    pages = [
        path.relative_to(ROOT).with_suffix("") for path in PAGES if path not in (README, INDEX)
    ]
    assert [page for page in pages if f"{page}/" not in indexed] == []


def test_every_script_is_documented():
    text = "".join(map(read, PAGES))
    scripts = [p.name for p in (ROOT / "scripts").iterdir() if p.is_file() and not p.suffix]
    assert [name for name in scripts if f"scripts/{name}" not in text] == []


def test_changelog_has_the_current_version():
    version = tomllib.loads(read(ROOT / "pyproject.toml"))["project"]["version"]
    assert f"## [{version}]" in read(ROOT / "CHANGELOG.md")
