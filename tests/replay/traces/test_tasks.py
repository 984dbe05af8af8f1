"""Reading tasks from a CSV trace."""

import pytest

from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, MEDIUM
from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.tasks import DEFAULT_USER, Task

VALID_ROW = "j1,10.5,3.0004,ann,9,class3,4,1500,2048,1,460,T4|P100,FINISH"


def cells(**overrides):
    row = {
        "job_id": "j1",
        "submit_time_s": "0",
        "duration_s": "1",
        "user": "",
        "priority": "",
        "qos": "",
        "count": "1",
        "cpu_milli": "1",
        "memory_mib": "1",
        "num_gpu": "",
        "gpu_milli": "",
        "gpu_spec": "",
        "end_state": "",
    }
    return ",".join((row | overrides).values())


def read_one(trace_file, **overrides):
    [task] = read_trace(trace_file(cells(**overrides)))
    return task


def test_a_row_reads_as_an_array_of_equal_tasks(trace_file):
    [task] = read_trace(trace_file(VALID_ROW))
    assert task == Task(
        line=2,
        job_id="j1",
        user="ann",
        submit_ms=10_500,
        duration_ms=3001,
        priority=CRITICAL,
        count=4,
        demand=(("cpu", 1500), ("gpu", 460), ("memory", 2048)),
        gpu_models=("T4", "P100"),
    )


def test_five_columns_are_required_and_extra_ones_ignored(trace_file):
    path = trace_file(
        "x,7,2,1000,1024,j1", header="note,submit_time_s,duration_s,cpu_milli,memory_mib,job_id"
    )
    [task] = read_trace(path)
    assert (task.job_id, task.user, task.count, task.priority) == ("j1", DEFAULT_USER, 1, MEDIUM)
    assert task.demand == (("cpu", 1000), ("memory", 1024))


@pytest.mark.parametrize(
    ("devices", "share", "units"),
    [
        ("1", "460", 460),
        ("1", "1000", 1000),
        ("1", "", 1000),
        ("2", "1000", 2000),
        ("2", "500", 2000),
        ("8", "1000", 8000),
    ],
)
def test_gpu_fraction_applies_only_to_a_single_device(trace_file, devices, share, units):
    assert dict(read_one(trace_file, num_gpu=devices, gpu_milli=share).demand)["gpu"] == units


def test_zero_gpus_ignores_the_other_gpu_columns(trace_file):
    task = read_one(trace_file, num_gpu="0", gpu_milli="0", gpu_spec="T4")
    assert (task.demand, task.gpu_models) == ((("cpu", 1), ("memory", 1)), ())


def test_zero_amounts_are_left_out_of_the_demand(trace_file):
    assert read_one(trace_file, cpu_milli="0").demand == (("memory", 1),)
    assert read_one(trace_file, cpu_milli="0", memory_mib="0").demand == ()


def test_an_empty_duration_never_ends_and_one_of_zero_ends_at_once(trace_file):
    assert read_one(trace_file, duration_s="").duration_ms == 0
    assert read_one(trace_file, duration_s="0.0").duration_ms == 1


def test_fractions_of_a_demand_are_rounded_up(trace_file):
    assert read_one(trace_file, cpu_milli="12.01", memory_mib="3.0").demand == (
        ("cpu", 13),
        ("memory", 3),
    )


@pytest.mark.parametrize(
    ("priority", "qos", "expected"),
    [
        ("11", "class1", CRITICAL),
        ("9", "class0", CRITICAL),
        ("8", "class2", MEDIUM),
        ("2", "class0", MEDIUM),
        ("1", "class0", LOW),
        ("0", "class0", LOW),
        ("100", "LS", HIGH),
        ("100", "Guaranteed", HIGH),
        ("50", "Burstable", MEDIUM),
        ("0", "BE", LOW),
        ("0", "batch", MEDIUM),
        ("high", "", HIGH),
        ("CRITICAL", "LS", CRITICAL),
        ("", "LS", MEDIUM),
        ("10", "", CRITICAL),
        ("50", "", MEDIUM),
        ("0", "", LOW),
    ],
)
def test_priorities_of_published_traces_are_mapped(trace_file, priority, qos, expected):
    assert read_one(trace_file, priority=priority, qos=qos).priority == expected


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("job_id", ""),
        ("job_id", "a\x07b"),
        ("job_id", "j" * 257),
        ("submit_time_s", ""),
        ("submit_time_s", "soon"),
        ("submit_time_s", "-1"),
        ("submit_time_s", "nan"),
        ("submit_time_s", "1e999999999"),
        ("duration_s", "inf"),
        ("duration_s", "-0.5"),
        ("duration_s", "400000000"),
        ("priority", "12"),
        ("priority", "urgent"),
        ("count", "0"),
        ("count", "-3"),
        ("count", "10000001"),
        ("cpu_milli", ""),
        ("cpu_milli", "-1"),
        ("cpu_milli", "1e16"),
        ("memory_mib", "9" * 30),
        ("memory_mib", "²"),
        ("num_gpu", "65"),
    ],
)
def test_a_bad_cell_is_named_by_line_and_column(trace_file, column, value):
    path = trace_file(cells(), cells(**{column: value}))
    assert skipped_row(path).startswith(f"{path}, line 3, column {column}: ")
    with pytest.raises(InvalidRequest) as caught:
        read_one(trace_file, **{column: value})
    assert caught.value.remedy


def skipped_row(path):
    """Return the warning about the invalid row of a file that also has a valid one."""
    warnings = []
    assert len(list(read_trace(path, warn=warnings.append))) == 1
    return warnings[0]


@pytest.mark.parametrize("share", ["0", "1001", "-5"])
def test_gpu_fraction_must_be_between_1_and_1000(trace_file, share):
    with pytest.raises(InvalidRequest, match="gpu_milli"):
        read_one(trace_file, num_gpu="1", gpu_milli=share)


def test_extra_cell_warning_names_the_line(trace_file):
    path = trace_file(VALID_ROW, VALID_ROW + ",more")
    assert "line 3: skipped the row: expected 13 cells, got 14" in skipped_row(path)


def test_line_numbers_count_blank_and_continued_lines(trace_file):
    path = trace_file(cells(end_state='"two\nlines"'), "", cells(count="0"))
    assert "line 5, column count" in skipped_row(path)


def test_missing_columns_are_named(trace_file):
    with pytest.raises(InvalidRequest, match="no column duration_s, cpu_milli, memory_mib"):
        list(read_trace(trace_file(header="job_id,submit_time_s")))


def test_duplicate_column_is_rejected(trace_file):
    with pytest.raises(InvalidRequest, match="duplicate column count"):
        list(
            read_trace(
                trace_file(
                    header="job_id,submit_time_s,duration_s,cpu_milli,memory_mib,count,count"
                )
            )
        )


def test_missing_binary_and_empty_files_are_rejected(tmp_path):
    with pytest.raises(InvalidRequest, match="No such file"):
        list(read_trace(str(tmp_path / "none.csv")))
    binary = tmp_path / "binary.csv"
    binary.write_bytes(b"\x81\x8djob")
    with pytest.raises(InvalidRequest, match="not UTF-8"):
        list(read_trace(str(binary)))
    (tmp_path / "empty.csv").write_bytes(b"")
    with pytest.raises(InvalidRequest, match="no column job_id"):
        list(read_trace(str(tmp_path / "empty.csv")))


def test_unterminated_quote_is_rejected(trace_file):
    with pytest.raises(InvalidRequest):
        list(read_trace(trace_file('"' + "x" * 200_000)))


def test_rows_are_read_lazily_up_to_the_limit(trace_file):
    path = trace_file(VALID_ROW, VALID_ROW, cells(count="nonsense"))
    assert len(list(read_trace(path, limit=2))) == 2
    assert next(iter(read_trace(path))).line == 2
