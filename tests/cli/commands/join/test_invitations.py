"""`invite`, `connect` and `disconnect` against a real replica."""

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from raftalloc import SyncResourceManager
from raftalloc.cli.output import Exit
from raftalloc.config.invitation import read_invitation
from raftalloc.config.user import user_directory
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.expiry import DAY_SECONDS, system_time_s

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def local(tmp_path_factory, raftalloc):
    directory = tmp_path_factory.mktemp("admin") / "local"
    result = raftalloc("up", "-d", str(directory), "-n", "1", "--detach", "--any-ports")
    assert result.exit_code == Exit.OK, result.output
    yield directory
    raftalloc("down", "-d", str(directory))


@pytest.fixture
def user(raftalloc, tmp_path, monkeypatch):
    """Run a command away from the cluster's directory, and return its JSON."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)

    def run(line, exit_code=Exit.OK):
        result = raftalloc(*line.split(), "--json")
        assert result.exit_code == exit_code, result.output
        return json.loads(result.stdout)

    return run


@pytest.fixture
def admin(user, local):
    return lambda line, exit_code=Exit.OK: user(f"{line} --config {local}/group.toml", exit_code)


def saved_files():
    files = (path for path in user_directory().rglob("*") if path.is_file())
    return {path: path.read_bytes() for path in files if path.name != "machine.lock"}


def test_invited_user_has_only_the_named_roles_in_commands_and_programs(admin, user):
    admin("quota set team cpu=4")
    admin("invite ann --role node --role agent --scope team")
    node_id = user("connect ann.invite --register")["node_id"]

    grants = user("auth whoami")["grants"]
    roles = {(each["binding"]["role"], each["binding"]["quota"]) for each in grants}
    assert roles == {("node", ""), ("agent", "team")}
    assert user("status")["connection"]["source"] == "saved"
    user("quota set other cpu=1", Exit.FORBIDDEN)
    with (
        SyncResourceManager() as manager,
        manager.acquire(cpu=0.1, agent_id="team_1", local=True) as held,
    ):
        assert held.node_id == node_id
    assert not Path("raftalloc-data").exists()

    assert user("disconnect") == {"disconnected": True}
    assert saved_files() == {}


def test_invited_users_have_their_own_default_agents(admin, user):
    admin("node register seats cpu=8")
    admin("quota set vision cpu=4 --agent-limit cpu=1")
    for name, scope in (("alice", "vision"), ("carol", "vision"), ("uma", "")):
        admin(f"invite {name} --role agent --scope={scope}")
        user(f"connect {name}.invite")
        (held,) = user("submit cpu=1")["granted"]["allocations"]
        assert held["agent_id"] == f"cli-{name}"
        assert held["agent_type"] == (scope or "cli")
        listed = user("allocation list --agent cli")["allocations"]
        assert [each["id"] for each in listed] == [held["id"]]
    user(f"release {held['id']} --agent cli")
    assert admin("submit cpu=1")["granted"]["allocations"][0]["agent_id"] == "cli"
    admin("node remove seats --force")


def test_secrets_are_private_whatever_the_umask(admin, user):
    before = os.umask(0)
    try:
        admin("invite bea --role agent --output secret")
        user("connect secret")
    finally:
        os.umask(before)
    paths = [Path("secret"), user_directory(), *user_directory().rglob("*")]
    assert [path for path in paths if path.stat().st_mode & 0o077] == []


@pytest.mark.slow
def test_revoked_invitation_stops_working_and_a_new_one_works(admin, user):
    serial = admin("invite cy --role viewer")["serial"]
    user("connect cy.invite")
    admin("auth revoke cy.invite")
    assert serial in user("node list", Exit.FORBIDDEN)["error"]["message"]
    assert "revoked" in user("connect cy.invite", Exit.FORBIDDEN)["error"]["message"]
    admin("invite cy --role viewer --output second.invite")
    user("connect second.invite")
    user("node list")
    admin("auth unbind cy")
    assert (
        "no longer has a role" in user("connect second.invite", Exit.FORBIDDEN)["error"]["message"]
    )


@pytest.mark.slow
def test_unusable_invitation_changes_nothing(admin, user, local):
    admin("invite dee --role agent")
    user("connect dee.invite")
    before = saved_files()
    invitation = read_invitation(Path("dee.invite"))
    text = invitation.encode()
    past = CertificateAuthority(local / "certs", "local", system_time_s() - 60)
    expired, _ = past.sign_client("dee", days=0)
    stranger = CertificateAuthority("other", "local", system_time_s() - DAY_SECONDS)
    stranger.init()
    contents = {
        "": "is not an invitation",
        invitation.certificate: "is not an invitation",
        text[: len(text) // 2]: "is damaged",
        text.replace('"agent"', '"admin"'): "is damaged",
        replace(invitation, endpoints=[]).encode(): "is damaged",
        replace(invitation, certificate=expired.certificate.decode()).encode(): "has expired",
    }
    for content, problem in contents.items():
        Path("bad.invite").write_text(content)
        assert problem in user("connect bad.invite", Exit.USAGE)["error"]["message"]

    Path("bad.invite").write_text(replace(invitation, ca=stranger.ca_path.read_text()).encode())
    error = user("connect bad.invite --timeout 2", Exit.UNAVAILABLE)["error"]
    assert "certificate" in error["message"]
    assert "new invitation" in error["remedy"]
    error = user("connect dee.invite --register", Exit.FORBIDDEN)["error"]
    assert "--role node" in error["message"]
    assert saved_files() == before


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("../x --role agent", "is not a valid name"),
        ("local --role admin", "has rights from the configuration"),
        ("eve --role agent --role agnet", "is not a role"),
        ("eve --role node --scope team", "does not apply"),
        ("eve --role agent --output taken", "exists"),
        ("boss --role viewer", "also has the role operator"),
    ],
)
def test_invalid_invitation_binds_and_writes_nothing(admin, arguments, problem):
    admin("auth bind boss --role operator")
    Path("taken").write_text("kept")
    before = admin("auth list")["bindings"]
    assert problem in admin(f"invite {arguments}", Exit.USAGE)["error"]["message"]
    assert admin("auth list")["bindings"] == before
    assert {path.name: path.read_text() for path in Path().iterdir()} == {"taken": "kept"}


def test_invited_user_cannot_invite(admin, user):
    admin("invite fay --role admin")
    user("connect fay.invite")
    assert "CA key" in user("invite gus --role agent", Exit.USAGE)["error"]["message"]
