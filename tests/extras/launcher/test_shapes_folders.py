"""The figures and warnings of launches with ``--shapes-only``, recorded here from hand-written steps."""

from pathlib import Path

import pytest

import simdist
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StreamOp
from simdist._src.extras.launcher.driver import execution
from simdist._src.extras.launcher.protocol import DeviceMemory, Outcome, ShapeReport, StepRecord
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.page.headline import state_conclusion
from simdist._src.runs.storage.run_reader import read_run
from simdist.errors import InputError
from tests.runs.resumed_runs import call

__all__ = ["call"]

PERIOD, INNER, OUTER = 5, 10**6, 10**5


def start_ranks(spec, stdout):
    """Stand in for DiLoCo on two sites of two ranks, which need 100 GB each and average their loss in every step."""
    for step in range(1, spec.max_steps + 1):
        for rank in range(4):
            sizes = {f"workers[{rank & 2},{rank | 1}]": INNER, "workers": 4}
            if step % PERIOD == 0:
                sizes[f"workers[{rank & 1},{rank | 2}]"] = OUTER
            ops = [ComputeOp(1e14 if "uneven" in spec.args and step % 2 else 1e12, purpose="forward")]
            ops += [CollectiveOp("all_reduce", axis, "script", "", "fp32", size) for axis, size in sizes.items()]
            waves = tuple((op, StreamOp(after=(1,) if index else ())) for index, op in enumerate(ops))
            yield StepRecord(rank, step, waves, {})
    yield Outcome(None, shapes=((0, ShapeReport(DeviceMemory(10**11, 10**11), (), ())),))


@pytest.fixture
def launch(call, monkeypatch):
    monkeypatch.setattr(execution, "run_on_local_host", start_ranks)
    Path("train.py").touch()
    Path("curve.csv").write_text("step,val_loss\n20,4\n40,3\n")
    return lambda steps, *args, **options: simdist.launch(
        "train.py", args, workers=4, shapes_only=True, max_steps=steps, **options
    )


@pytest.mark.parametrize("steps", [PERIOD, 2 * PERIOD])
def test_a_small_synchronization_between_sites_sets_the_period(launch, steps):
    run = launch(steps)
    assert run.summary["steady_steps"]["period"] == read_run(run.folder).steady_steps.period == PERIOD
    assert run.summary["communication"][0]["sent_bytes_per_worker_per_step"] == INNER + 6 + OUTER / PERIOD
    assert "isolated_groups" not in run.summary


@pytest.mark.parametrize(("steps", "style"), [(2 * PERIOD, "even"), (2 * PERIOD + 2, "uneven")])
def test_steps_over_a_curve_equal_a_launch_of_that_length(launch, steps, style):
    short, whole = launch(steps, style, losses="curve.csv"), launch(40, style)
    assert short.steps.sent_bytes_total.tolist() == whole.steps.sent_bytes_total.tolist()
    assert short.summary["simulated_seconds"] == pytest.approx(whole.summary["simulated_seconds"])


def test_steps_before_the_first_synchronization_are_a_lower_bound_and_fit_no_curve(launch, call):
    assert "lower bound" in call("launch", "--shapes-only", "--workers=4", "--max-steps=3", "train.py")[1]
    with pytest.raises(InputError, match=r"--losses: got 3 steps .* 2 groups"):
        launch(3, losses="curve.csv")


@pytest.mark.parametrize(("memory", "warns"), [("80GB", True), ("1TB", False)])
def test_report_compare_and_retime_say_if_the_model_does_not_fit(launch, call, memory, warns):
    folder = launch(3, settings={"compute.memory": memory}).folder
    comparison = compare([folder])
    texts = [state_conclusion(comparison), str(comparison.notices())]
    texts += [str(call("compare", folder, folder)), str(call("retime", folder, "--set=network.latency=1ms"))]
    assert ["does not fit" in text for text in texts] == [warns] * 4


@pytest.mark.parametrize(
    ("steps", "curve", "message"),
    [(2, "40,3", "got 2 steps"), (2 * PERIOD, "9,3", "got 9 steps")],
)
def test_a_curve_needs_three_launched_steps_and_at_least_as_many_of_its_own(launch, steps, curve, message):
    Path("curve.csv").write_text(f"step,val_loss\n1,4\n{curve}\n")
    with pytest.raises(InputError, match=f"--losses: {message}"):
        launch(steps, losses="curve.csv")


@pytest.mark.parametrize(("measured", "setup"), [("2s", {}), ("50 tokens/s", {"launch.tokens_per_step": 100})])
def test_a_measured_step_scales_the_passes(launch, measured, setup):
    plain = launch(2 * PERIOD, settings={"compute.device": "h100"})
    scaled = launch(2 * PERIOD, settings={"compute.device": "h100"}, measured=measured, measured_on=setup)
    assert scaled.steps.compute_seconds.tolist() == pytest.approx([2] * 2 * PERIOD, rel=1e-3)
    assert scaled.settings["compute"]["scale"] == pytest.approx(2 / plain.steps.compute_seconds[0], rel=1e-3)
    assert scaled.steps.wall_seconds.is_monotonic_increasing


def test_a_measurement_that_no_scale_fits_is_an_error_that_keeps_the_steps(launch):
    with pytest.raises(InputError, match=rf"(?s)--measured: got 1ns.*{2 * PERIOD} steps are saved"):
        launch(2 * PERIOD, measured="1ns")


@pytest.mark.parametrize(
    ("measured", "setup", "message"),
    [
        ("50 tokens/s", {}, "--measured: got a throughput"),
        ("50 tokens/s", {"launch.tokens_per_step": -1}, "launch.tokens_per_step: got -1"),
        ("2s", {"mesh.shards": 2, "launch.ranks": "all"}, "--measured-on: got mesh.shards"),
    ],
)
def test_a_measurement_that_cannot_be_compared_is_rejected(launch, measured, setup, message):
    with pytest.raises(InputError, match=message):
        launch(PERIOD, measured=measured, measured_on=setup)
