"""Slow-link bytes, ordered colors and rank figures, on run folders with known values."""

import json

import numpy as np
import pytest
from matplotlib.colors import to_rgb

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.figures.comparison import FIGURE_BUILDERS
from simdist._src.reports.figures.rank_sweep import find_rank_sweep
from simdist._src.reports.figures.style import assign_styles

RANKS = [1, 4, 9, 16, 25]


def set_slow_bytes(folder, size):
    path = folder / "summary.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "bottleneck_bytes_per_step": size}))


def draw(name, folder):
    return FIGURE_BUILDERS[name](compare([folder])).figure.axes


def lines_of(axes):
    return {line.get_gid() or line.get_label(): line.get_xydata() for line in axes.lines if line.get_gid() != "point"}


def test_byte_figures_lead_with_the_slow_links(write_run, tmp_path):
    set_slow_bytes(write_run("a", optimizer="adamw", sent=1e6), 2e6)
    set_slow_bytes(write_run("b", optimizer="dion", sent=2e6), 1e6)
    slow, total, _ = draw("pareto", tmp_path)
    assert slow.get_xlabel().startswith("Slow-link")
    assert [point[0].get_xdata()[0] / 200 for point in slow.containers] == pytest.approx([2e6, 1e6])
    assert [point[0].get_xdata()[0] / 200 for point in total.containers] == pytest.approx([8e6, 16e6])
    assert lines_of(*draw("loss_vs_bytes", tmp_path))["Dion"][-1, 0] == pytest.approx(200 * 1e6)
    assert [bar.get_width() for bar in draw("bytes_by_purpose", tmp_path)[0].containers[0]] == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, None])
def test_log_axes_show_totals_if_slow_link_bytes_are_zero_or_unknown(write_run, tmp_path, size):
    set_slow_bytes(write_run("a", optimizer="adamw"), 2e6)
    set_slow_bytes(write_run("b", optimizer="dion"), size)
    for name in ("pareto", "loss_vs_bytes"):
        assert draw(name, tmp_path)[0].get_xlabel().startswith("Total")


@pytest.mark.slow(quick=5)
@pytest.mark.parametrize("labeled", [False, True])
@pytest.mark.parametrize(
    ("key", "values"),
    [
        ("optimizer.rank", [4, 8, 16, 128]),
        ("optimizer.lr", [0.001, 0.01, 0.1]),
        ("schedule.every", [5, 20, 100]),
        ("wire.grads", [f"topk(fraction={fraction})" for fraction in (1e-5, 0.01, 0.1)]),
    ],
)
def test_colors_get_lighter_with_the_swept_value(write_run, tmp_path, key, values, labeled):
    folders = [
        write_run(f"run{9 - at}", settings={key: value, "label": f"point {at}" if labeled else None})
        for at, value in enumerate(values)
    ]
    comparison = compare([tmp_path])
    styles = assign_styles(comparison)
    colors = {run.path: to_rgb(styles[label].color) for label, run in comparison.first_runs.items()}
    luminance = np.array([colors[folder] for folder in folders]) @ [0.21, 0.72, 0.07]
    assert (np.diff(luminance) > 0.1).all()


def test_rank_figures_show_every_rank_and_the_baseline(write_run, tmp_path):
    set_slow_bytes(write_run("adamw"), 1e6)
    for rank in RANKS:
        for name, nu in (("dion", rank**0.25), ("orth_dion", 1.0)):
            settings = {"optimizer.rank": rank}
            folder = write_run(f"{name}{rank}", optimizer=name, nu=nu, rate=1, floor=1 / rank, settings=settings)
            set_slow_bytes(folder, 1000 * rank)
    nu = lines_of(*draw("nu_vs_rank", tmp_path))
    assert set(nu) == {"Dion", "Orth-Dion", "bound"}
    np.testing.assert_allclose(nu["bound"].T, [RANKS, [1, 2, 3, 4, 5]])
    np.testing.assert_allclose(nu["Dion"], [[rank, 1.1 * rank**0.25] for rank in RANKS])
    loss = lines_of(*draw("loss_by_rank", tmp_path))
    np.testing.assert_allclose(loss["Orth-Dion"], [[1000 * rank, 1 / rank] for rank in RANKS])
    assert loss["AdamW"][:, 0] == pytest.approx([1e6])


def test_a_method_has_one_color_and_marker_in_all_figures(write_run, tmp_path):
    write_run("adamw")
    for rank in (2, 4):
        write_run(f"dion{rank}", optimizer="dion", nu=1.2, sent=1e5 * rank, settings={"optimizer.rank": rank})

    def list_markers(name):
        [axes] = draw(name, tmp_path)
        return {(line.get_color(), line.get_marker()) for line in axes.lines if line.get_marker() not in ("", "None")}

    expected = {(style.color, style.marker) for style in assign_styles(compare([tmp_path])).values()}
    assert list_markers("loss_by_rank") == list_markers("loss_vs_steps") == expected > list_markers("nu_vs_rank")


def test_a_rank_fraction_is_not_mistaken_for_a_rank(write_run, tmp_path):
    for fraction in (0.25, 1.0):
        write_run(f"run{fraction}", optimizer="dion", nu=1.2, settings={"optimizer.rank_fraction": fraction})
    [axes] = draw("nu_vs_rank", tmp_path)
    assert [tick.get_text() for tick in axes.get_xticklabels()] == ["d/4", "d"]
    assert set(lines_of(axes)) == {"Dion"}


def test_a_compressor_rank_sweep_omits_diverged_runs(write_run, tmp_path):
    for rank in (1, 2, 4):
        settings = {"compression.replicas": {"name": "powersgd", "rank": rank}}
        write_run(f"run{rank}", sent=1e3 * rank, settings=settings, status="diverged" if rank == 1 else None)
    assert lines_of(*draw("loss_by_rank", tmp_path))["PowerSGD"][:, 0] == pytest.approx([16e3, 32e3])


def test_different_optimizers_at_different_ranks_are_not_a_sweep(write_run, tmp_path):
    write_run("a", optimizer="dion", settings={"optimizer.rank": 4})
    write_run("b", optimizer="orth_dion", settings={"optimizer.rank": 8})
    assert find_rank_sweep(compare([tmp_path])) is None
