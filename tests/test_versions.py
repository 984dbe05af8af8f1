"""Every version string follows `pyproject.toml`, and every release has a date and can get its tag."""

import re
import subprocess
import tomllib

import pytest

from raftalloc.core.model.rules import PREVIOUS_RULES
from tools.support.releases import RELEASES, ROOT, RULES_VERSIONS, create_missing_tags, has_commit

VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
IMAGE_TAG = r"raftalloc:(\d+\.\d+\.\d+)"
PATTERNS = {
    "CHANGELOG.md": r"^## \[(.+)\] - Unreleased",
    "client/pyproject.toml": r'^version = "(.+)"',
    "raftalloc/__init__.py": r'^__version__ = "(.+)"',
    "deploy/helm/raftalloc/Chart.yaml": r'^(?:version|appVersion): "?([\d.]+)',
    "deploy/Dockerfile": IMAGE_TAG,
    "docs/guides/helm.md": IMAGE_TAG,
    "docs/reference/operations.md": IMAGE_TAG,
}


def find_all(path, pattern):
    return set(re.findall(pattern, (ROOT / path).read_text(), re.MULTILINE))


@pytest.mark.parametrize("path", PATTERNS)
def test_version_string_is_current(path):
    assert find_all(path, PATTERNS[path]) == {VERSION}


def test_upgrade_guide_names_the_previous_release():
    (previous,) = (name for name, rules in RULES_VERSIONS.items() if rules == PREVIOUS_RULES)
    assert find_all("docs/guides/upgrade.md", r"\d+\.\d+\.\d+") == {previous}


def test_changelog_dates_every_release():
    assert find_all("CHANGELOG.md", r"^## \[(.+)\] - \d{4}-\d\d-\d\d$") == set(RELEASES)


@pytest.mark.skipif(not has_commit(RELEASES["0.1.0"]), reason="needs the repository's full history")
@pytest.mark.slow  # CI runs the quick tests without the history.
def test_each_release_is_tagged_once(tmp_path):
    def git(*arguments):
        return subprocess.check_output(["git", *arguments], cwd=tmp_path, text=True).strip()

    git("clone", "--quiet", "--shared", "--no-checkout", "--no-tags", ROOT, ".")
    git("config", "user.name", "test")
    git("config", "user.email", "test@example.com")
    git("config", "tag.gpgSign", "false")
    create_missing_tags(tmp_path)

    assert {each: git("rev-parse", f"v{each}^{{commit}}") for each in RELEASES} == RELEASES
    assert create_missing_tags(tmp_path) == []
