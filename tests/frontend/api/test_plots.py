"""Plots draw on the given axes or on new ones, and report missing data."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from matplotlib import pyplot

import simdist
from simdist.errors import InputError
from simdist.optimizers import Dion
from simdist.workloads import ByteGPT
from tests.frontend.api.small import scenario


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> simdist.Study:
    out = tmp_path_factory.mktemp("api") / "sweep"
    return simdist.sweep(scenario(), {"seed": range(2)}, out, methods=METHODS, progress=False)


METHODS = {"plain": {}, "rounded": {"wire.grads": "int8"}}


@pytest.fixture(autouse=True)
def _closed() -> Iterator[None]:
    with pyplot.rc_context({"backend": "agg"}):
        pyplot.close("all")  # other test files may have left figures open
        yield
        pyplot.close("all")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["loss_vs_steps", "loss_vs_time", "loss_vs_bytes", "bytes_by_purpose", "time_split"])
def test_given_axes_are_drawn_on_and_their_figure_is_left_alone(study: simdist.Study, name: str) -> None:
    figure, (left, right) = pyplot.subplots(1, 2, figsize=(9, 3))
    assert getattr(study.plot, name)(ax=right) is right
    assert right.get_legend_handles_labels()[1]
    assert not left.has_data()
    assert tuple(figure.get_size_inches()) == (9, 3)
    assert pyplot.get_fignums() == [figure.number]


@pytest.mark.slow
def test_without_axes_there_is_a_new_figure_for_a_notebook_to_show(study: simdist.Study) -> None:
    axes = study.plot.loss_vs_time()
    assert [pyplot.figure(number) for number in pyplot.get_fignums()] == [axes.figure]
    # a line for each method, not for each run
    assert len([line for line in axes.lines if line.get_label() in METHODS]) == len(METHODS)


@pytest.mark.slow
def test_bandwidths_are_those_that_runs_were_retimed_at(study: simdist.Study) -> None:
    with pytest.raises(InputError, match="one bandwidth only"):
        study.plot.time_vs_bandwidth()
    elsewhere = study.retime(bandwidth=["1Mbit/s", "1Gbit/s"])
    for one in (study, elsewhere):
        drawn = [line for line in one.plot.time_vs_bandwidth(target=1e6).lines if line.get_label() in METHODS]
        assert [len(line.get_xdata()) for line in drawn] == [3, 3]
    [legend] = study.plot.time_vs_bandwidth(target=study[0].summary["final_val_loss"]).figure.legends
    assert re.fullmatch(rf"{[*METHODS][1]}: [\d.]+ short", legend.texts[-1].get_text())


@pytest.mark.slow
def test_several_panels_need_a_figure_of_their_own(study: simdist.Study, tmp_path: Path) -> None:
    assert len(study.plot.pareto().figure.axes) > 1


def test_a_rank_fraction_sweep_stays_below_the_bound_of_its_logged_ranks(tmp_path: Path) -> None:
    workload = ByteGPT(width=16, depth=1, heads=1, context=8, validation_batches=1)
    base = simdist.Scenario(
        steps=2,
        workload=workload,
        mesh=simdist.MeshSettings(replicas=2),
        optimizer=Dion(lr=0.01, rank_fraction=0.25),
        diagnostics=simdist.DiagnosticsSettings(every=1),
    )
    runs = simdist.sweep(base, {"optimizer.rank_fraction": [0.25, 1.0]}, tmp_path / "sweep", progress=False)
    nu, bound = (line.get_ydata() for line in runs.plot.nu_vs_rank().lines if line.get_gid() != "point")
    assert bound == pytest.approx([2, 4])
    assert all((nu > 1) & (nu < bound))
    assert [text.get_text() for text in runs.plot.loss_by_rank().texts] == ["r = d/4", "r = d"]
