import io
import json
import logging

import pytest

from raftalloc.telemetry import logs


@pytest.fixture(autouse=True)
def restore_logging():
    root, ours = logging.getLogger(), logging.getLogger(logs.ROOT)
    before = root.handlers[:], root.level, ours.level
    yield
    root.handlers[:], root.level, ours.level = before
    logs.bind_request()


def read_records(style: str, level: str = "info") -> io.StringIO:
    stream = io.StringIO()
    logs.configure(level, style, "n1", stream)
    return stream


def test_json_format_writes_one_object_per_line_with_context():
    stream = read_records("json")
    logs.bind_request(request_id="r7", principal="local")
    logs.get_logger("service.fsm.engine").info("snapshot written", index=3, text="a\nb")
    record = json.loads(stream.getvalue())
    timestamp = record.pop("timestamp")
    assert timestamp.endswith("Z")
    assert record == {
        "event": "snapshot written",
        "level": "info",
        "logger": "raftalloc.service.fsm.engine",
        "replica": "n1",
        "request_id": "r7",
        "principal": "local",
        "index": 3,
        "text": "a\nb",
    }


def test_other_libraries_and_our_stdlib_loggers_are_written_the_same_way():
    stream = read_records("json")
    logging.getLogger("grpc").warning("lost %s", "it")
    logging.getLogger("grpc").info("not this")
    logging.getLogger("raftalloc.raft.node.member").info("applied")
    records = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert [record["event"] for record in records] == ["lost it", "applied"]
    assert {record["replica"] for record in records} == {"n1"}


def test_levels_below_the_configured_one_are_not_written():
    stream = read_records("json", "warning")
    logs.get_logger("x").info("not this")
    logs.get_logger("x").warning("but this")
    assert [json.loads(line)["event"] for line in stream.getvalue().splitlines()] == ["but this"]


def test_binding_a_request_replaces_the_previous_one():
    stream = read_records("json")
    logs.bind_request(request_id="r1", principal="p")
    logs.bind_request(request_id="r2")
    logs.get_logger("x").info("now")
    record = json.loads(stream.getvalue())
    assert record["request_id"] == "r2"
    assert "principal" not in record


def test_a_traceback_is_written_without_the_values_of_variables():
    for style in ("json", "console"):
        stream = read_records(style)
        secret = "a-secret-value"
        try:
            raise ValueError(len(secret))
        except ValueError:
            logs.get_logger("x").exception("it failed")
        assert "ValueError: 14" in stream.getvalue()
        assert secret not in stream.getvalue()


def test_console_format_writes_a_readable_line():
    stream = read_records("console")
    logs.get_logger("x").info("took the lead", term=3)
    line = stream.getvalue()
    assert "took the lead" in line
    assert "term=3" in line
    assert line.count("\n") == 1


def test_nothing_is_written_before_configuration(capsys: pytest.CaptureFixture[str]):
    logs.get_logger("embedded").warning("unheard")
    captured = capsys.readouterr()
    assert captured.out + captured.err == ""
