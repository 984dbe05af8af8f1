"""Tables are fitted to a width without cutting a word."""

import pytest

from raftalloc.cli.table import Table
from raftalloc.cli.terminal_layout import lay_out
from raftalloc.cli.wrapping import display_width, wrap

JOBS = Table(
    "",
    ("ID#", "AGENT", "OWNER", "NOTE", "RESOURCES", "TOKEN#"),
    [
        ("5", "報告_01", "data_team", "-", "api_quota=500 cpu=4 memory=1000", "1"),
        ("12", "analyzer_02", "research", "", "cpu=6", "123456"),
    ],
    optional=("OWNER", "TOKEN"),
)


def lines(table, width, **options):
    layout = lay_out(table, width, **options)
    return [*layout.header, *layout.body]


def test_wide_characters_are_aligned_and_an_empty_column_is_left_out():
    assert lines(JOBS, 80) == [
        "ID  AGENT        OWNER      RESOURCES                         TOKEN",
        " 5  報告_01      data_team  api_quota=500 cpu=4 memory=1000       1",
        "12  analyzer_02  research   cpu=6                            123456",
    ]


@pytest.mark.parametrize(("width", "hidden"), [(67, []), (66, ["TOKEN"]), (40, ["OWNER", "TOKEN"])])
def test_least_useful_column_is_left_out_first(width, hidden):
    assert lay_out(JOBS, width).hidden == hidden


def test_columns_that_cannot_fit_continue_below_their_row():
    assert lines(JOBS, 24)[:5] == [
        "ID  AGENT",
        "    RESOURCES",
        " 5  報告_01",
        "    api_quota=500 cpu=4",
        "    memory=1000",
    ]


@pytest.mark.parametrize("keep_all", [False, True])
def test_no_width_cuts_or_loses_a_word(keep_all):
    for width in range(1, 90):
        layout = lay_out(JOBS, width, keep_all=keep_all)
        printed = [*layout.header, *layout.body]
        expected = {
            word
            for name, *cells in zip(JOBS.columns, *JOBS.rows, strict=True)
            if keep_all or name.rstrip("#") not in (*layout.hidden, "NOTE")
            for cell in (name.rstrip("#"), *cells)
            for word in cell.split()
        }
        assert set(" ".join(printed).split()) == expected
        assert max(map(display_width, printed)) <= max(width, len("    api_quota=500"))


def test_table_without_rows_keeps_its_header():
    assert lines(Table("", ("ID#", "AGENT"), []), 80) == ["ID  AGENT"]


def test_table_without_values_prints_nothing():
    assert lines(Table("", ("", ""), [("-", "")]), 80) == []


def test_continued_first_cell_is_indented_below_its_start():
    tree = Table("", ("QUOTA", "USED#"), [("  research (implicit, soft)", "4")])
    assert lines(tree, 26)[1:] == ["  research               4", "    (implicit, soft)"]


@pytest.mark.parametrize(
    "word", ["cpu=62.5 %", "2027-01-03 09:00:00Z", "1h 5m", "(set: 8)", "@ agent_01", " ▁ █"]
)
def test_value_with_a_space_is_not_broken(word):
    assert wrap(word, 1) == [word]


def test_remark_moves_to_the_next_line_with_its_word():
    assert wrap("cpu=1/8 gpu=2/4 (set: 8)", 20) == ["cpu=1/8", "gpu=2/4 (set: 8)"]


def test_optional_columns_fill_the_lines_of_a_continued_row():
    row = ("a" * 20, "batch", "b" * 20, "c" * 20)
    nodes = Table("", ("NODE", "POOL", "USED", "NOTE"), [row], optional=("NOTE", "POOL"))
    assert lay_out(nodes, 30).hidden == ["NOTE"]
