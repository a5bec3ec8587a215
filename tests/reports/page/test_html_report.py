"""The HTML report is self-contained, shows every figure and its caveats, and overwrites only its own files."""

from __future__ import annotations

import csv
import json
import re
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from simdist import report
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.figures import comparison as figures
from simdist._src.reports.page import html_report as reports
from simdist._src.reports.page.html_report import build_tables, compare
from simdist.errors import InputError

RATES = (1e7, 1e9)
SCRIPT = Path(__file__).parents[3] / "analysis" / "bandwidth_vs_convergence.py"


@pytest.mark.slow
def test_page_embeds_every_figure_and_loads_nothing(write_run, tmp_path: Path) -> None:
    write_run("sweep/a", optimizer="adamw", sent=4e6, retimed=RATES)
    write_run("sweep/b", optimizer="dion", sent=4e5, flop_seconds=0.02, retimed=RATES, nu=1.1)
    page = report([tmp_path / "sweep"])
    text = page.read_text()
    assert page == tmp_path / "sweep" / "report.html"
    assert text.count('src="data:image/svg+xml;base64,') == 11
    assert not re.search("https?:", text)
    files = {path.name for path in (page.parent / "figures").iterdir()}
    assert files == {"time_vs_bandwidth.png", "loss_vs_time.png", "tables.md", "paper_table.tex"}
    for words in ("Dion", "validation loss", "Limits of simulated time", " network.bandwidth=10Mbit/s,1Gbit/s"):
        assert words in text


def test_differing_settings_have_their_own_columns_until_there_are_too_many() -> None:
    def tabulate(keys: str):
        runs = [SimpleNamespace(label=f"run {n}", scenario=dict.fromkeys(keys, n)) for n in (1, 2)]
        return reports._differences_table(runs)

    assert tabulate("abcdef").header == ["run", *"abcdef"]
    merged = tabulate("abcdefg")
    assert merged.header == ["run", "settings"]
    assert merged.rows[1] == ["run 2", "a=2, b=2, c=2, d=2, e=2, f=2, g=2"]


@pytest.fixture
def unpainted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Figures are made, but not written, which takes most of the time."""
    monkeypatch.setattr(reports, "render_figure", lambda figure, formats: dict.fromkeys(formats, b""))


@pytest.mark.slow
@pytest.mark.usefixtures("unpainted")
def test_several_runs_go_to_their_common_parent_and_one_run_to_itself(write_run, tmp_path: Path) -> None:
    one, two = write_run("x/a", optimizer="adamw"), write_run("x/b", optimizer="muon")
    assert report([one]) == one / "report.html"
    assert report([one, two]) == tmp_path / "x" / "report.html"
    assert report([one, two], tmp_path / "elsewhere") == tmp_path / "elsewhere" / "report.html"


@pytest.mark.usefixtures("unpainted")
def test_figures_left_out_and_unfinished_runs_are_mentioned(write_run, tmp_path: Path) -> None:
    write_run("x/a")
    (write_run("x/stopped") / "summary.json").unlink()
    text = report([tmp_path / "x"]).read_text()
    assert '<li id="time_vs_bandwidth">' in text
    assert re.search(r"Not finished[^:]*: stopped", text)


@pytest.mark.slow
@pytest.mark.usefixtures("unpainted")
def test_hostile_names_are_escaped(write_run) -> None:
    run = write_run(optimizer="<script>alert(1)</script>")
    assert "<script>alert" not in report([run]).read_text()


def test_figures_of_ones_own_are_kept(write_run, tmp_path: Path) -> None:
    run = write_run()
    out = tmp_path / "out"
    (out / "figures").mkdir(parents=True)
    (out / "figures" / "loss_vs_steps.svg").write_text("mine")
    with pytest.raises(InputError, match=r"loss_vs_steps\.svg .*not written"):
        report([run], out)
    assert [path.name for path in out.rglob("*") if path.is_file()] == ["loss_vs_steps.svg"]


def test_a_strange_file_in_the_way_is_kept(write_run, tmp_path: Path) -> None:
    run = write_run()
    (run / "report.html").write_text("my own notes")
    with pytest.raises(InputError, match=r"report\.html .*not written"):
        report([run])
    assert (run / "report.html").read_text() == "my own notes"
    (tmp_path / "file").write_text("")
    with pytest.raises(InputError, match=r"/file\b.* a file"):
        report([run], tmp_path / "file")


@pytest.mark.slow
def test_analysis_script_writes_figures_and_tables(write_run, tmp_path: Path, monkeypatch, capsys) -> None:
    write_run("runs/a", optimizer="adamw", sent=4e6, retimed=RATES)
    write_run("runs/b", optimizer="dion", sent=4e5, flop_seconds=0.02, retimed=RATES)
    out = tmp_path / "figures"
    kept = ("time_vs_bandwidth", "computing_vs_bandwidth")  # the script has no data for the second
    draw_all = figures.draw_all
    monkeypatch.setattr(figures, "draw_all", lambda found: [one for one in draw_all(found) if one.name in kept])
    monkeypatch.setattr(sys, "argv", [str(SCRIPT), str(tmp_path / "runs"), "--out", str(out)])
    runpy.run_path(str(SCRIPT), run_name="__main__")
    assert re.search(r"AdamW +1.073 .*32.00 MB", capsys.readouterr().out)
    times = {row["method"]: row for row in json.loads((out / "tables.json").read_text())["times"]}
    # same curve for both: all 200 steps, 0.02 s + 3.2e6 bits / 10 Mbit/s each
    assert times["Dion"]["10 Mbit/s"] == pytest.approx(200 * 0.34)
    assert (out / "time_vs_bandwidth.png").exists()
    to_target = json.loads((out / "time_to_target.json").read_text())
    assert to_target["seconds_to_target"]["Dion"]["10000000"] == pytest.approx(200 * 0.34)
    assert to_target["bytes_to_target_per_worker"]["Dion"] == pytest.approx(200 * 4e5)
    assert to_target["fastest"][0]["run"] == "Dion"
    assert "\nDion,10000000," in (out / "time_to_target.csv").read_text()
    with (out / "times.csv").open() as file:
        assert {row["method"]: float(row["10 Mbit/s"]) for row in csv.DictReader(file)} == {
            name: pytest.approx(row["10 Mbit/s"]) for name, row in times.items()
        }


@pytest.mark.slow
def test_latex_has_the_table_for_a_column_and_any_other_by_its_name(
    write_run, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reports, "draw_all", lambda *anything: [])  # only the tables are checked
    for seed, rate in enumerate((0.019, 0.02, 0.021)):
        for label, sent in (("fp32", 4e6), ("a & b", 4e5)):
            settings = {"seed": seed, "label": label}
            write_run(f"{label[0]}{seed}", sent=sent, rate=rate, retimed=RATES, settings=settings)
    report_command([tmp_path], tmp_path / "out", latex=True)
    printed = capsys.readouterr().out
    assert printed.startswith("% \\usepackage{booktabs}\n% others: --table winners,assumptions,baseline,")
    assert printed.count(r"\begin{table}") == 1
    rows = [line.rstrip(" \\").split(" & ") for line in printed.split("\\midrule\n")[1].split("\n")[:2]]
    assert {row[0]: row[2] for row in rows} == {"fp32": "32", r"a \& b": "3.2"}  # MB, 8 workers
    names = [table.name for table in build_tables(compare([tmp_path]))]
    for chosen, expected in (("all", names), ("times,baseline", ["times", "baseline"])):
        report_command([tmp_path], tmp_path / "out", latex=True, chosen=chosen)
        assert re.findall(r"\\label{tab:(\w+)}", capsys.readouterr().out) == expected
    with pytest.raises(InputError, match=r"--table: got 'time'.*'times'\?"):
        report_command([tmp_path], tmp_path / "out", chosen="time")


def test_both_final_losses_are_defined_from_the_summaries() -> None:
    run = SimpleNamespace(finished=True, summary={"final_train_loss_is": "a mean"})
    assert reports._loss_definitions([run]) == {"Training loss": "a mean", "Validation loss": "not recorded"}
