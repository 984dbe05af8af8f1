"""Behaviour that all commands share: exit codes, errors, endpoints and completion."""

import json
import os
import socket
import subprocess
import sys

import pytest

from raftalloc import errors
from raftalloc.api.v1 import allocator_pb2, types_pb2, usage_pb2
from raftalloc.cli import connection, output
from raftalloc.cli.connection import find_cluster
from raftalloc.cli.output import EXIT_MEANINGS, Exit
from raftalloc.config.discovery import DEFAULT_CLUSTER, DEFAULT_ENDPOINTS


def test_every_exit_code_has_a_meaning():
    assert set(EXIT_MEANINGS) == set(Exit)


def test_version_is_shown(raftalloc):
    assert raftalloc("--version").stdout.startswith("raftalloc ")


def test_unknown_command_is_a_usage_error(raftalloc):
    assert raftalloc("frobnicate").exit_code == Exit.USAGE


ERRORS = [
    (errors.InvalidRequest("resources.cpu", "is negative", "use a positive amount"), Exit.USAGE),
    (errors.ConfigError("cluster.toml:3: port"), Exit.USAGE),
    (errors.Rejected("NO_CAPACITY", "no capacity", remedy="wait"), Exit.FAILURE),
    (errors.RateLimited("RATE_LIMITED", "no tokens", retry_after=1.5), Exit.FAILURE),
    (errors.AllocationLost("PREEMPTED", "allocation 7 was preempted"), Exit.FAILURE),
    (errors.Compacted(1, 7), Exit.FAILURE),
    (errors.NoLeader("no leader"), Exit.UNAVAILABLE),
    (errors.NotLeader("n2"), Exit.UNAVAILABLE),
    (errors.Overloaded("too much"), Exit.UNAVAILABLE),
    (errors.OutcomeUnknown("lost"), Exit.UNKNOWN),
    (errors.Unauthenticated("unknown caller"), Exit.FORBIDDEN),
    (errors.Forbidden("no"), Exit.FORBIDDEN),
    (errors.DataDirectoryError("in use by pid 7"), Exit.LOCAL),
    (errors.ReplicaFailed("stopped itself"), Exit.LOCAL),
]


@pytest.mark.parametrize(("error", "code"), ERRORS, ids=lambda each: type(each).__name__)
def test_every_error_has_its_exit_code_and_no_traceback(
    error, code, fake_cluster, raftalloc, monkeypatch
):
    async def fail(*_: object, **__: object) -> None:
        raise error

    monkeypatch.setattr("raftalloc.client.stubs.services.UsageService.utilization", fail)
    result = raftalloc("usage")
    assert result.exit_code == code
    assert "Traceback" not in result.stderr
    assert "error" in result.stderr
    assert result.stdout == ""


def test_exit_code_cases_cover_every_error_class():
    covered = {type(error) for error, _ in ERRORS}
    all_errors = {
        each
        for each in vars(errors).values()
        if isinstance(each, type) and issubclass(each, errors.RaftallocError)
    }
    assert all_errors - covered == {errors.RaftallocError, errors.Unavailable}


def test_error_names_field_and_remedy(fake_cluster, raftalloc):
    result = raftalloc("submit", "cpu=-1")
    assert result.exit_code == Exit.USAGE
    assert "resources.cpu: -1 is too small" in result.stderr
    assert "remedy use 0 or more" in result.stderr
    assert fake_cluster.calls == []


def test_remedy_for_a_refusal_does_not_start_a_cluster():
    assert "raftalloc up" not in output.remedy_for(errors.Overloaded("disk space is low"))


def test_json_errors_go_to_stdout(fake_cluster, raftalloc):
    result = raftalloc("submit", "cpu=-1", "--json")
    assert result.stderr == ""
    error = json.loads(result.stdout)["error"]
    assert (error["field"], error["exit_code"]) == ("resources.cpu", Exit.USAGE)
    assert error["remedy"]


@pytest.mark.parametrize(
    ("words", "field", "problem"),
    [
        (("submit",), "resources", "Missing argument"),
        (("submit", "cpu=1", "--bogus"), "", "No such option: --bogus"),
        (("submit", "cpu=1", "--priority", "urgent"), "priority", "unknown value 'urgent'"),
        (("allocation", "show", "x"), "allocation_id", "Invalid value for 'ID'"),
        (("--bogus",), "", "No such option: --bogus"),
        (("sumbit", "cpu=1"), "", "Did you mean 'submit'?"),
    ],
)
def test_usage_errors_have_json_and_text_forms(words, field, problem, fake_cluster, raftalloc):
    result = raftalloc(*words, "--json")
    assert (result.exit_code, result.stderr) == (Exit.USAGE, "")
    error = json.loads(result.stdout)["error"]
    assert (error["code"], error["field"]) == ("InvalidRequest", field)
    assert problem in error["message"]
    assert "--help" in error["remedy"]
    text_result = raftalloc(*words)
    assert (text_result.exit_code, text_result.stdout) == (Exit.USAGE, "")
    assert problem in " ".join(text_result.stderr.replace("│", "").split())


def test_rejection_keeps_its_numbers_in_json(fake_cluster, raftalloc):
    rejection = errors.Rejected("NO_CAPACITY", "no capacity", numbers={"asked": 4000})
    fake_cluster.respond("Get", rejection)
    error = json.loads(raftalloc("allocation", "show", "7", "--json").stdout)["error"]
    assert error["code"] == "NO_CAPACITY"
    assert error["numbers"] == {"asked": 4000}


def test_names_are_not_parsed_as_markup(fake_cluster, raftalloc):
    fake_cluster.respond("Get", errors.Rejected("X", "there is no [red]node[/red] [/]"))
    assert "[red]node[/red] [/]" in raftalloc("allocation", "show", "7").stderr


def test_endpoints_come_from_the_option_or_the_defaults(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("raftalloc.config.discovery.DEFAULT_CLUSTER", DEFAULT_CLUSTER)
    assert find_cluster(None, ["a:1,b:2", "c:3"]).endpoints == ("a:1", "b:2", "c:3")
    assert find_cluster(None, None).endpoints == DEFAULT_ENDPOINTS


def test_environment_names_endpoints(fake_cluster, raftalloc, monkeypatch):
    seen = []
    opened = connection.open_client

    def record_endpoints(options):
        seen.append(options.endpoints)
        return opened(options)

    monkeypatch.setattr(connection, "open_client", record_endpoints)
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse())
    monkeypatch.setenv("RAFTALLOC_ENDPOINTS", "127.0.0.1:9001,127.0.0.1:9002")
    assert raftalloc("usage").exit_code == Exit.OK
    assert seen == [("127.0.0.1:9001", "127.0.0.1:9002")]


@pytest.mark.slow
def test_unreachable_cluster_error_suggests_status(tmp_path, raftalloc, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.socket() as closed:  # Bound, but not listening.
        closed.bind(("127.0.0.1", 0))
        result = raftalloc(
            "usage", "-e", f"127.0.0.1:{closed.getsockname()[1]}", "--timeout", "0.3"
        )
    assert result.exit_code == Exit.UNAVAILABLE
    assert "raftalloc status" in result.stderr


def test_malformed_endpoint_is_a_usage_error(raftalloc):
    result = raftalloc("usage", "-e", "nonsense")
    assert result.exit_code == Exit.USAGE
    assert "nonsense" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_script_is_generated(shell):
    environment = {**os.environ, "_RAFTALLOC_COMPLETE": f"source_{shell}"}
    result = subprocess.run(
        [sys.executable, "-c", "from raftalloc.cli.main import app; app(prog_name='raftalloc')"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert "raftalloc" in result.stdout


def test_json_of_a_message_has_numbers_and_short_names():
    allocation = allocator_pb2.GetResponse()
    allocation.allocation.id = 1 << 60
    allocation.allocation.state = types_pb2.Allocation.STATE_LIVE
    allocation.allocation.resources["cpu"] = 4000
    plain = output.message_to_json(allocation)["allocation"]
    assert isinstance(plain, dict)
    assert (plain["id"], plain["state"], plain["priority"]) == (1 << 60, "LIVE", "")
    assert plain["resources"] == {"cpu": 4000}
    assert json.loads(json.dumps(plain)) == plain


@pytest.mark.parametrize(
    ("length_ms", "words"),
    [
        (0, "-"),
        (7, "7ms"),
        (2500, "2.5s"),
        (59_000, "59s"),
        (61_000, "1m 1s"),
        (90_061_000, "1d 1h"),
    ],
)
def test_durations_show_their_two_largest_units(length_ms, words):
    assert output.format_duration(length_ms) == words


@pytest.mark.slow
def test_main_module_is_runnable():
    result = subprocess.run(
        [sys.executable, "-m", "raftalloc.cli.main", "--version"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout.startswith("raftalloc ")
