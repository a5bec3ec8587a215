"""User-supplied strings are escaped in every output format."""

import csv
import html
import io
import shlex

import pytest
from markdown_it import MarkdownIt
from rich.console import Console

from simdist._src.base.errors import format_command
from simdist._src.base.files.formats.csv_writer import format_csv
from simdist._src.reports.figures.style import LINE_STYLES, add_line_legend, label_bars, new_figure, with_style
from simdist._src.reports.summary_tables.base import Cell, Table
from simdist._src.reports.summary_tables.sweep import build_sweep_tables

LABELS = ["<b>x</b>", "*a* _b_ c_d", r"$\oops$", "[/b] [a](b)", r"a\|b|c", "`x` ~~y~~", "&amp;", "a:smile:", "it's\\"]


def read_csv(text):
    return list(csv.reader(io.StringIO(text)))


@pytest.mark.parametrize("text", ["=1+1", "+A1", "-1+1", "@SUM(A1)", " =1", "\t=1", '=F("a","b")'])
def test_csv_has_no_formulas_in_headings_or_cells(text):
    assert read_csv(Table("t", "", [text], [[text], [Cell(text)]]).csv()) == [[f"'{text}"]] * 3


def test_csv_keeps_numbers_and_ordinary_text():
    row = [-1, -2.5e-9, float("-inf"), "-0.5", "+3.2%", "-1e-05", "lr=1", *LABELS]
    assert read_csv(format_csv(row, [row])) == [list(map(str, row))] * 2


@pytest.mark.parametrize("label", LABELS)
def test_markdown_renders_literally(label):
    text = Table("t", "", [label], [[label]]).markdown()
    page = MarkdownIt().enable(["table", "strikethrough"]).render(text)
    assert page.count(f">{html.escape(label, quote=False)}</t") == 2
    assert text.count("$") == text.count(r"\$")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("<|>", r"\textless{}\textbar{}\textgreater{}"),
        (r"\input{x}", r"\textbackslash{}input\{x\}"),
        ("[1] ~^", r"{}[1] \textasciitilde{}\textasciicircum{}"),
        ("*β\n\n--x", r"{}*$\beta$ -{}-x"),
    ],
)
def test_latex_escapes_captions_headings_and_cells(text, expected):
    assert Table("t", text, [text], [[text]]).latex().count(expected) == 3


@pytest.mark.parametrize("label", LABELS)
def test_terminal_tables_and_commands_keep_text(label, capsys):
    Console(width=100).print(*build_sweep_tables([({label: label}, {label: label})], 100))
    assert capsys.readouterr().out.count(label) == 4
    assert shlex.split(format_command("report", label)) == ["simdist", "report", label]


def test_figures_do_not_parse_math():
    labels = [r"$\oops$", r"_a $\oops$"]

    @with_style
    def draw():
        figure, (axes,) = new_figure(2)
        label_bars(axes, labels)
        add_line_legend(figure, dict.fromkeys(labels, LINE_STYLES[0]))
        return figure

    figure = draw()
    figure.draw_without_rendering()  # outside the style, as in a notebook; parsing would raise
    assert [text.get_text() for text in figure.legends[0].get_texts()] == labels
