"""`diff --exit-code` fails exactly when `apply` would change the cluster."""

import json
import os
from pathlib import Path

import pytest

from raftalloc.cli.output import Exit


def write_file(text):
    Path("fleet.yaml").write_text(text)


@pytest.mark.parametrize("scope", ["", "--all"])
def test_drift_fails_until_the_file_is_applied(cli, scope):
    write_file("limits: {teams: {risk: {cpu: 4}}}")
    check = f"diff {scope} --exit-code -f fleet.yaml"
    assert "risk" in cli(check, Exit.FAILURE).stdout
    assert json.loads(cli(f"{check} --json", Exit.FAILURE).stdout)
    cli(f"diff {scope} -f fleet.yaml")
    cli(f"apply {scope} --yes -f fleet.yaml")
    cli(check)
    cli("quota set risk cpu=5")
    cli(check, Exit.FAILURE)
    write_file("limits: {teams: {risk: {cpu: four}}}")
    cli(check, Exit.USAGE)


def test_omitted_object_is_drift_only_with_prune(cli):
    cli("quota set extra")
    write_file("limits: {teams: {}}")
    cli("diff --all --exit-code -f fleet.yaml")
    cli("diff --all --prune --exit-code -f fleet.yaml", Exit.FAILURE)


def test_skipped_section_is_refused(cli):
    write_file("nodes: {box: {cpu: 4}}")
    error = cli("diff --exit-code -f fleet.yaml", Exit.USAGE).stderr
    assert "nodes" in error
    assert "add --all" in error


@pytest.mark.parametrize("scope", ["", "--all --prune"])
@pytest.mark.parametrize("text", ["", "# The export failed.\n", "{}"])
def test_empty_file_is_refused(cli, scope, text):
    write_file(text)
    assert "is empty" in cli(f"diff {scope} --exit-code -f fleet.yaml", Exit.USAGE).stderr


@pytest.mark.parametrize("scope", ["", "--all"])
def test_drift_is_found_in_a_pipe(cli, scope):
    reader, writer = os.pipe()
    os.write(writer, b"limits: {teams: {risk: {cpu: 4}}}")
    os.close(writer)
    try:
        assert "risk" in cli(f"diff {scope} --exit-code -f /dev/fd/{reader}", Exit.FAILURE).stdout
    finally:
        os.close(reader)


def test_export_of_a_new_cluster_matches_it(cli):
    write_file(cli("export config").stdout)
    cli("diff --all --prune --exit-code -f fleet.yaml")


def test_deleted_quota_that_is_gone_is_no_difference(cli):
    cli("quota set old")
    write_file("deleted: [old]\nquotas: {new: {limits: {cpu: 4}}}")
    cli("diff --exit-code -f fleet.yaml", Exit.FAILURE)
    cli("apply --yes -f fleet.yaml")
    cli("diff --exit-code -f fleet.yaml")
    assert "not found: old" in cli("apply --yes -f fleet.yaml").stderr


def test_apply_that_ends_the_callers_own_access_succeeds(cli):
    cli("auth role set founder view audit manage-access")
    cli("auth bind local --role founder")
    cli("auth bind successor --role admin")
    cli("auth unbind local --role admin")
    write_file("roles: {custom: {founder: [view]}}\nbindings: {local: founder}")
    printed = cli("apply --all -f fleet.yaml").stdout
    assert "1 change made" in printed
    assert "omits 1 object" in printed
