"""Traces as spreadsheets, Slurm and the Parallel Workloads Archive write them."""

import gzip
import re
from dataclasses import replace

import pytest

from raftalloc.core.model.commands import BEST_FIT
from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.workload import make_workload

HEADER = "job_id,submit_time_s,duration_s,cpu_milli,memory_mib,count,num_gpu,gpu_spec\n"
ROWS = "café,0,7.25,3000,1024,3,1,L4|H100\netl,1.125,90,500,256,1,0,\n"
CLEAN = HEADER + ROWS
EUROPEAN = CLEAN.replace(",", ";").replace(".", ",")
VARIANTS = {
    "decimal commas": (EUROPEAN.replace("3000", "3.000"), ""),
    "tabs": (CLEAN.replace(",", "\t"), ""),
    "header words": (HEADER.title().replace("_", " ") + ROWS, ""),
    "title and blank rows": ("March jobs\n\n" + CLEAN + "  \n,,,,,,,\n" + HEADER, ""),
    "model commas": (CLEAN.replace("L4|H100", '"L4, H100"'), ""),
    "units": (CLEAN.replace("1024", "1Gi").replace(",90,", ",00:01:30,"), ""),
    "gzip and BOM": (gzip.compress(CLEAN.encode("utf-8-sig")), ""),
    "separate accents": (CLEAN.replace("é", "e\u0301"), ""),
    "concatenated exports": (CLEAN.replace("\netl", "\n\ufeffetl"), ""),
    "total": (CLEAN + "Total,1,97,3500,1280,4,1,\n", "line 4: skipped a total"),
    "misspelled column": (CLEAN.replace("\n", ",priorty\n"), "did you mean priority"),
}


@pytest.fixture
def read(tmp_path):
    def read(content):
        path, warnings = tmp_path / "trace", []
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        tasks = [replace(task, line=0) for task in read_trace(str(path), warn=warnings.append)]
        return tasks, "\n".join(warnings)

    return read


@pytest.mark.parametrize(("content", "warning"), VARIANTS.values(), ids=VARIANTS)
def test_variants_equal_the_clean_file(read, content, warning):
    tasks, warnings = read(content)
    assert tasks == read(CLEAN)[0]
    assert warning in warnings if warning else not warnings


@pytest.mark.parametrize(
    ("content", "warning"),
    [
        (CLEAN + "Razem,1,97,3500,1280,4,1,\n", "line 4: is the sum of the rows above"),
        (HEADER + "a,46447.375,5,1,1,1,0,\nb,46448,5,1,1,1,0,\n", "spreadsheet day numbers"),
        (CLEAN.replace("1.125", "2027-03-01 09:00"), "mixed dates and offsets"),
        (HEADER.replace("gpu_spec", "gpu_milli") + "a,0,5,1,1,1,2,500\n", "gpu_milli was ignored"),
    ],
)
def test_likely_misreads_get_a_warning(read, content, warning):
    assert warning in read(content)[1]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32", "cp1252"])
@pytest.mark.parametrize(
    "text", [CLEAN, HEADER + "etl,0,9,500,256,1,0,\n" * 999 + ROWS], ids=["short", "long"]
)
def test_other_encodings_are_refused_with_the_remedy(read, text, encoding):
    with pytest.raises(InvalidRequest, match=r"is not UTF-8 text.*save it as UTF-8"):
        read(text.encode(encoding))


def test_a_workbook_is_refused_with_the_remedy(read):
    with pytest.raises(InvalidRequest, match="export a workbook"):
        read(b"PK\x03\x04\x14\x00\x06\x00")


def test_a_job_may_be_called_sum(read):
    assert [task.job_id for task in read(CLEAN.replace("etl", "sum"))[0]] == ["café", "sum"]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (CLEAN + ROWS * 20 + ROWS.replace("500", "x") * 11, "11 of 64 rows are invalid"),
        (gzip.compress(CLEAN.encode(), mtime=0)[:-9], "damaged gzip"),
        ("JobID|JobName|AllocCPUS|State\n", "export with sacct"),
        (
            '"JobID"|"Submit"|"Elapsed"|"NCPUS"\n"1"|"46447.3"|"5"|"1"\n',
            "'46447.3' is not a valid time",
        ),
    ],
)
def test_errors_name_the_cause(read, content, cause):
    with pytest.raises(InvalidRequest, match=cause):
        read(content)


def test_swf_jobs_are_gangs_of_processors(read):
    tasks, warnings = read(
        "; Version: 2.2\n"
        " 1 30 5 600 16 -1 -1 16 900 2048 1 7 1 -1 1 -1 -1 -1\n"
        " 2 40 -1 -1 -1 -1 -1 4 900 -1 5 7 1 -1 1 -1 -1 -1\n"
    )
    [job] = [each.command for each in make_workload(tasks, policy=BEST_FIT).submissions]
    assert (job.agent_id, job.count, job.gang, job.duration_ms) == ("user7", 16, True, 600_000)
    assert job.demand == (("cpu", 1000), ("memory", 2))
    assert "line 3: skipped" in warnings


def test_sacct_jobs_are_gangs_of_nodes(read):
    (wide, old), warnings = read(
        "JobID|User|Submit|Elapsed|ReqMem|AllocTRES\n"
        "7|kim|2027-03-01T08:00:00|1-00:00:00||cpu=16,gres/gpu:l4=4,gres/gpu=4,mem=64G,node=2\n"
        "7.batch||2027-03-01T08:00:00|1-00:00:00||cpu=8,node=1\n"
        "8_1|lee|2027-03-01T08:01:00|05:30|500Mc|cpu=4,node=1\n"
        "9|lee|2027-03-01T08:02:00|00:00:00|1G|\n"
        "10.0||2027-03-01T08:02:00|00:01:00||cpu=1\n"
    )
    assert (wide.count, wide.gang, wide.duration_ms) == (2, True, 86_400_000)
    assert wide.demand == (("cpu", 8000), ("gpu", 2000), ("memory", 32768))
    assert (old.submit_ms - wide.submit_ms, old.duration_ms) == (60_000, 330_000)
    assert old.demand == (("cpu", 4000), ("memory", 2000))
    assert "line 5: skipped a job that never started" in warnings
    assert "line 6: skipped a step" in warnings


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (EUROPEAN.replace("7,25", "7"), "1,125 is ambiguous"),
        (CLEAN.replace("1.125", "01.03.2027 09:00:00"), "day and month could be swapped"),
        (CLEAN.replace("1.125", "30 Feb 2027 09:00"), "not a valid time"),
        (CLEAN.replace("L4", '"L4'), "line 2.*never closed"),
    ],
)
def test_one_odd_row_is_skipped_with_its_cause(read, content, cause):
    tasks, warnings = read(content)
    assert len(tasks) == 1
    assert re.search(cause, warnings)


def test_sacct_text_may_contain_the_separator(read):
    tasks, warnings = read(
        "JobID|JobName|User|Submit|Constraints|Elapsed|AllocTRES\n"
        "1|train|kim|2027-03-01T08:00:00|a100|v100|00:01:00|cpu=1\n"
        "2|a|b|c|lee|2027-03-01T08:00:00||00:02:00|cpu=1\n"
        "3|x|lee|2027-03-01T08:00:00||INVALID|cpu=1\n"
    )
    assert [(each.user, each.duration_ms) for each in tasks] == [("kim", 60_000), ("lee", 120_000)]
    assert "line 4, column Elapsed: skipped" in warnings


def test_aligned_sacct_cells_may_be_blank_or_have_spaces(read):
    tasks, warnings = read(
        "JobID     User              Submit  Elapsed NCPUS          State \n"
        "-------- ----- ------------------- -------- ----- -------------- \n"
        "7          kim 2027-03-01T08:00:00 00:01:00     4 CANCELLED by 0 \n"
        "7.batch        2027-03-01T08:00:00 00:01:00     4      CANCELLED \n"
    )
    assert [(each.user, each.demand) for each in tasks] == [("kim", (("cpu", 4000),))]
    assert "skipped" not in warnings


def test_swf_may_begin_with_column_names(read):
    job = "1 30 5 600 16 -1 -1 16 900 2048 1 7 1 -1 1 -1 -1 -1\n"
    tasks, warnings = read("JobID Submit Wait Run Procs\n" + job)
    assert tasks == read(job)[0]
    assert "line 1: skipped" in warnings
