"""A principal's tokens end with its last binding, and only then."""

import json
from pathlib import Path

import pytest

from raftalloc.cli.output import Exit

QUOTAS = "limits: {teams: {acme: {}}}\n"


def list_token_owners(cli):
    tokens = json.loads(cli("auth token list --json").stdout)["tokens"]
    return sorted(each["principal"] for each in tokens)


def apply(cli, bindings, command="apply"):
    Path("fleet.yaml").write_text(f"{QUOTAS}bindings: {bindings}\n")
    return " ".join(cli(f"{command} --all --prune -f fleet.yaml").output.split())


def test_reused_name_does_not_revive_the_old_keys(cli):
    for name in ("acme", "acme", "other"):
        cli(f"auth token create {name} --budget cost=5/month")
    assert "removed 1 binding of acme, and revoked 2 tokens" in cli("auth unbind acme").stdout
    cli("quota delete acme")
    cli("auth token create acme --budget cost=5/month")
    assert list_token_owners(cli) == ["acme", "other"]
    assert cli("audit log").stdout.count("TokenRevoked") == 2


def test_tokens_stay_while_another_binding_does(cli):
    cli("auth token create acme --budget cost=5/month")
    cli("auth bind acme --role viewer")
    assert "revoked 0 tokens" in cli("auth unbind acme --role viewer").stdout
    assert list_token_owners(cli) == ["acme"]


def test_tokens_can_be_kept(cli, replica):
    cli("auth token create acme --budget cost=5/month")
    assert "revoked 0 tokens" in cli("auth unbind acme --keep-tokens").stdout
    replica.bind_role("acme", "viewer")
    replica.unbind_role("acme", keep_tokens=True)
    assert list_token_owners(cli) == ["acme"]
    replica.bind_role("acme", "viewer")
    replica.unbind_role("acme")
    assert list_token_owners(cli) == []


def test_prune_announces_and_revokes_the_tokens(cli):
    apply(cli, "{x: [{role: agent, quota: acme}, {role: viewer}], y: viewer}")
    for name in "xy":
        cli(f"auth token create {name}")
    for command in ("diff", "apply"):
        assert "last binding of x revokes its tokens (1)" in apply(cli, "{y: viewer}", command)
    assert list_token_owners(cli) == ["y"]


def test_role_that_cannot_view_quotas_applies_bindings(cli, monkeypatch):
    cli("quota set acme")
    cli("auth role set keys manage-access audit")
    cli("auth bind k --role keys")
    monkeypatch.setenv("RAFTALLOC_TOKEN", cli("auth token create k").stdout.strip())
    Path("fleet.yaml").write_text("bindings: {x: [{role: agent, quota: acme}]}")
    cli("diff --all --exit-code -f fleet.yaml", Exit.FAILURE)
    cli("apply --all -f fleet.yaml")
    cli("diff --all --exit-code -f fleet.yaml")


def test_prune_narrows_a_binding_without_a_gap(cli):
    apply(cli, "{x: agent}")
    cli("auth token create x")
    assert "revokes" not in apply(cli, "{x: [{role: agent, quota: acme}]}")
    assert list_token_owners(cli) == ["x"]
    (binding,) = json.loads(cli("auth list --principal x --json").stdout)["bindings"]
    assert binding["quota"] == "acme"
    assert cli("audit log").stdout.count("RoleUnbound") == 1


@pytest.mark.cluster
@pytest.mark.slow
def test_certificate_that_would_work_again_is_named(raftalloc, tmp_path, monkeypatch):
    def run(line):
        result = raftalloc(*line.split())
        assert result.exit_code == Exit.OK, result.output
        return " ".join(result.stderr.split())

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    run("up -n 1 --detach --any-ports")
    try:
        run("certs issue --client ann")
        run("auth bind ann --role viewer")
        run("auth bind ann --role agent")
        assert "works again" not in run("auth unbind ann --role agent")
        assert "client-ann.pem works again" in run("auth unbind ann")
        run("auth bind ann --role viewer")
        Path("fleet.yaml").write_text("bindings: {}")
        run(run("apply --all --prune -f fleet.yaml").split("`raftalloc ")[-1].partition("`")[0])
        run("auth bind ann --role viewer")
        assert "works again" not in run("auth unbind ann")
        # A caller that revokes its own token can no longer look up the certificates.
        run("certs issue --client bob")
        run("auth bind bob --role admin")
        token = raftalloc("auth", "token", "create", "bob").stdout.strip()
        with monkeypatch.context() as patch:
            patch.setenv("RAFTALLOC_TOKEN", token)
            run("auth unbind bob")
    finally:
        raftalloc("down")
