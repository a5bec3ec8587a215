"""A report replaces the earlier one as a whole, under the folder's lock, and leaves the user's files alone."""

import errno
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from matplotlib.figure import Figure

from simdist._src.base.machine.locks import holds_lock
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.page import html_report, report_folder
from simdist._src.reports.page.report_folder import add_figures, choose_report_folder, replace_report
from simdist._src.runs.storage.output_folder import lock_folder
from simdist.errors import InputError
from tests.runs.resumed_runs import call
from tests.runs.storage.synthetic_runs import write_run

__all__ = ["call", "write_run"]  # fixtures

PAGE = b'<meta name="generator" content="simdist report">'
LINK = b'<a href="rungs/width%208/report.html">'


def read(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def locate(folder, files):
    return {folder / name: data for name, data in files.items()}


def blank(name):
    figure = Figure(figsize=(0.2, 0.2))
    return ReportFigure(name, name, "", figure)


@pytest.mark.parametrize("failing", ["report.html", "tables.md", "loss_vs_steps.png", "methods.csv"])
def test_a_full_disk_leaves_the_earlier_report(write_run, tmp_path, monkeypatch, failing):
    monkeypatch.setattr(html_report, "draw_all", lambda *_: [blank("loss_vs_steps")])
    run, out = write_run(), tmp_path / "out"
    report_command([run], out, target=2.0, csv=out / "csv")
    before = read(out)
    write_bytes = Path.write_bytes

    def fill_disk(path, data):
        write_bytes(path, data)
        if failing in path.name:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_bytes", fill_disk)
    with pytest.raises(InputError, match=r"cannot write the report.*No space"):
        report_command([run], out, target=1.5, csv=out / "csv")
    assert read(out) == before


def test_earlier_figures_go_and_the_users_stay(write_run, tmp_path, monkeypatch):
    run, out = write_run(), tmp_path / "out"
    monkeypatch.setattr(
        html_report, "draw_all", lambda *_: [blank("loss_vs_steps"), blank("accuracy_vs_steps"), blank("time_split")]
    )
    report_command([run], out)
    html_report.write_figures([blank("pareto"), blank("accuracy_vs_steps")], out)
    own = {"figures/copy.svg": read(out)["figures/pareto.svg"], "figures/time_split.png": b"", "figures/a/b": b""}
    (out / "figures/a").mkdir()
    for path, data in locate(out, {**own, "figures/bandwidths.md": b""}).items():
        path.write_bytes(data)
    replace_report(out, {out / "report.html": PAGE})
    assert read(out) == {"report.html": PAGE, **own}


def test_the_reports_of_rungs_are_part_of_the_report(tmp_path):
    rung = {"report.html": PAGE, "figures/tables.md": b"old"}
    separate = {f"rungs/other/{name}": data for name, data in rung.items()}
    linked = {f"rungs/width 8/{name}": data for name, data in rung.items()}
    replace_report(tmp_path, locate(tmp_path, {"report.html": PAGE + LINK, **linked, **separate}))
    replace_report(tmp_path, {tmp_path / "report.html": PAGE})
    assert read(tmp_path) == {"report.html": PAGE, **separate}


@pytest.mark.parametrize("link", ["rungs", "rungs/width 8", "rungs/width 8/figures"])
def test_nothing_is_deleted_through_a_symlink(tmp_path, link):
    out = tmp_path / "out"
    files = {"report.html": PAGE + LINK, "rungs/width 8/report.html": PAGE, "rungs/width 8/figures/tables.md": b""}
    replace_report(out, locate(out, files))
    (out / link).symlink_to((out / link).rename(tmp_path / "mine"))
    before = read(tmp_path / "mine")
    replace_report(out, {out / "report.html": PAGE})
    assert read(tmp_path / "mine") == before


def test_the_page_is_replaced_last(tmp_path, monkeypatch):
    order = []
    monkeypatch.setattr(report_folder, "replace_files", order.extend)
    files = locate(tmp_path, dict.fromkeys(["report.html", "rungs/a/report.html", "figures/tables.md"], PAGE))
    exports = dict.fromkeys([tmp_path / "rungs/../figures/tables.md"], b"")
    replace_report(tmp_path, files, exports)
    assert order == [*files][::-1]


@pytest.mark.parametrize("locked", [".", "rungs/a"])
def test_a_locked_folder_gets_no_report(tmp_path, monkeypatch, locked):
    monkeypatch.setattr(report_folder, "LOCK_SECONDS", 0)
    files = locate(tmp_path, dict.fromkeys(["report.html", "rungs/a/report.html"], PAGE))
    (tmp_path / "rungs/a").mkdir(parents=True)
    with lock_folder(tmp_path / locked), ThreadPoolExecutor(1) as other:
        for write in (lambda: replace_report(tmp_path, files), lambda: add_figures(tmp_path / locked, files)):
            with pytest.raises(InputError, match="another process"):
                other.submit(write).result()
        assert not read(tmp_path)
        replace_report(tmp_path, files)  # as a plan does within its own lock
    assert len(read(tmp_path)) == 2


def test_copies_of_runs_are_made_under_the_lock(write_run, tmp_path, monkeypatch, call):
    def refuse(paths, folder, *others, **options):
        raise InputError(f"locked: {holds_lock(folder)}")

    monkeypatch.setattr("simdist._src.reports.simulation.report_runs.prepare_report_runs", refuse)
    assert "locked: True" in call("report", str(write_run()), "--link", "1Gbit/s")[2]


@pytest.mark.parametrize("left", [".report.html.writing", ".report.html.old.writing"])
def test_a_killed_report_can_be_repeated(tmp_path, left):
    (tmp_path / "figures").mkdir()
    (tmp_path / "figures/.pareto.png.writing").touch()
    assert choose_report_folder([tmp_path], None) == tmp_path
    (tmp_path / "figures/tables.md").touch()
    with pytest.raises(InputError, match=r"tables\.md was not written"):
        choose_report_folder([tmp_path], None)
    (tmp_path / left).touch()
    assert choose_report_folder([tmp_path], None) == tmp_path
