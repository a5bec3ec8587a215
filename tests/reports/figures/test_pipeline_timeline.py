"""The pipeline timeline: its window, idle share, micro-batches and transfers, from the trace to the report."""

from __future__ import annotations

import json
from itertools import pairwise

import pytest
from matplotlib import pyplot

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.frontend.commands.plan_figure import memory_figure
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.figures.pipeline import plot_pipeline_timeline
from simdist._src.reports.figures.pipeline_figures import draw_pipeline_timelines
from simdist._src.reports.page.experiment_summary import describe_experiment
from simdist._src.reports.simulation.event_step_times import EventStepTimes
from simdist._src.reports.summary_tables.runs import run_table
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.pipeline_timeline import read_pipeline_timeline
from simdist._src.runs.timing_builders import build_compute
from simdist.errors import InputError
from tests.reports.figures.pipeline_traces import FORWARD, MESSAGE_BYTES, build_conditions, record_pipeline, write_trace


@pytest.fixture
def simulate(tmp_path):
    def read(stages, micro_batches, order="1f1b", steps=3, **options):
        path = write_trace(tmp_path / "trace.json", stages, micro_batches, order, steps, **options)
        return read_pipeline_timeline(path, steps)

    return read


def build_scenario():
    sizes = {"width": 8, "depth": 2, "heads": 2, "hidden": 8, "context": 4, "batch": 1, "vocabulary": 257}
    settings = {"steps": 3, "accumulate": 3, "mesh": {"stages": 2}, "optimizer": {"name": "sgd", "lr": 0.1}}
    return Scenario.from_dict({**settings, "workload": {"name": "decoder", **sizes}})


def list_passes(timeline, stage):
    inside = [span for span in timeline.spans if timeline.start < (span.start + span.end) / 2 < timeline.end]
    names = (f"{span.kind[0]}{span.micro_batch}" for span in inside if span.stage == stage and span.micro_batch)
    return " ".join(dict.fromkeys(names))


@pytest.mark.slow
@pytest.mark.parametrize("order", ["1f1b", "gpipe"])
@pytest.mark.parametrize(("stages", "count", "steps"), [(2, 1, 1), (4, 6, 2), (5, 2, 9)])
def test_equal_stages_on_a_free_network_idle_for_the_ideal_bubble(simulate, order, stages, count, steps):
    timeline = simulate(stages, count, order, steps)
    assert (timeline.flushes, timeline.micro_batches, len(timeline.steps)) == (True, count, 1)
    assert timeline.end - timeline.start == pytest.approx(3 * FORWARD * (count + stages - 1))
    assert timeline.ideal_idle_share == (stages - 1) / (count + stages - 1)
    assert timeline.idle_shares == pytest.approx([timeline.ideal_idle_share] * stages)


def test_passes_of_several_units_are_numbered_by_micro_batch(simulate):
    timeline = simulate(2, 3, steps=2)
    assert [list_passes(timeline, stage) for stage in (0, 1)] == ["f4 f5 b4 f6 b5 b6", "f4 b4 f5 b5 f6 b6"]
    assert list_passes(simulate(2, 3, "gpipe", steps=1), 0) == "f1 f2 f3 b1 b2 b3"


def test_a_queued_message_starts_when_it_leaves(simulate):
    bandwidth, latency = 1e6, 0.02
    timeline = simulate(2, 4, "gpipe", bandwidth=bandwidth, latency=latency)
    sent = [span for span in timeline.spans if span.purpose == "activations"]
    on_wire = 8 * MESSAGE_BYTES / bandwidth
    assert [(span.stage, span.target) for span in sent] == [(0, 1)] * 4
    assert [later.start - span.start for span, later in pairwise(sent)] == pytest.approx([on_wire] * 3)
    assert [span.end - span.start for span in sent] == pytest.approx([on_wire + 2 * latency] * 4)  # two hops


@pytest.mark.slow
@pytest.mark.parametrize(("stages", "count", "steps"), [(8, 1, 40), (8, 1, 16), (3, 4, 4)])
def test_an_unflushed_pipeline_is_shown_neither_filling_nor_draining(simulate, stages, count, steps):
    timeline = simulate(stages, count, "unflushed", steps)
    assert (timeline.flushes, timeline.steady, timeline.ideal_idle_share) == (False, True, 0.0)
    assert len(timeline.steps) >= 2
    assert len(timeline.steps) * count >= stages
    assert timeline.idle_share == pytest.approx(0.0, abs=1e-6)


def test_a_short_unflushed_run_is_shown_whole(simulate):
    timeline = simulate(8, 1, "unflushed", steps=3)
    assert (timeline.steady, timeline.steps, timeline.start) == (False, range(1, 4), 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("latency", [0.0, 0.05])
def test_the_steady_state_stands_for_a_long_unflushed_run(latency):
    log, conditions = record_pipeline(4, 1, "unflushed", 60), build_conditions(4, latency=latency)
    exact, sampled = (EventStepTimes(log, 60, exact, stages=4) for exact in (True, False))
    assert sampled.simulated_steps == 8
    assert sampled.step_seconds(conditions) == pytest.approx(exact.step_seconds(conditions), rel=0.01)
    assert sampled.useful_seconds(build_compute(conditions)) == pytest.approx(3 * FORWARD)


def test_every_stage_is_traced_when_the_workers_are_too_many(tmp_path):
    path = write_trace(tmp_path / "trace.json", 40, 1, steps=1, shards=2)
    events = json.loads(path.read_text())["traceEvents"]
    names = [event["args"]["name"] for event in events if event["name"] == "process_name"]
    assert names == [f"worker {2 * stage} (stage {stage}, shard 0)" for stage in range(40)]


def test_the_figure_labels_micro_batches_within_the_step(simulate):
    [axes] = plot_pipeline_timeline(simulate(2, 3), "").axes
    labels = sorted((text.get_position()[::-1], text.get_text()) for text in axes.texts if text.get_text().isdecimal())
    assert "".join(text for _, text in labels) == "121323" + "112233"


def test_each_unit_of_a_pass_is_a_box_in_its_lane(simulate):
    figure = plot_pipeline_timeline(simulate(2, 1), "")
    [axes] = figure.axes
    idle, forward, backward = (
        sorted((*(box.intervalx / FORWARD).round(3), box.intervaly.mean(), box.height) for box in boxes)
        for boxes in ([path.get_extents() for path in one.get_paths()] for one in axes.collections[:3])
    )
    assert idle == [(0, 6, 0, 0.5), (0, 6, 1, 0.5)]
    assert forward == [(0, 0.5, 0, 0.5), (0.5, 1, 0, 0.5), (1, 1.5, 1, 0.5), (1.5, 2, 1, 0.5)]
    assert backward == [(2, 3, 1, 0.5), (3, 4, 1, 0.5), (4, 5, 0, 0.5), (5, 6, 0, 0.5)]
    assert (list(axes.get_yticks()), axes.get_ylim()) == ([0, 1], (1.5, -0.5))
    assert [text.get_text() for text in axes.texts if text.get_text().endswith("%")] == ["50%", "50%"]


@pytest.mark.parametrize(("stages", "count"), [(2, 32), (20, 2)])
def test_a_dense_timeline_gets_a_labeled_detail(simulate, stages, count):
    whole, detail = plot_pipeline_timeline(simulate(stages, count, steps=1), "").axes
    assert not any(text.get_text().isdecimal() for text in whole.texts)
    assert {"1", "2"} <= {text.get_text() for text in detail.texts}


@pytest.mark.parametrize(
    "content",
    [
        {"traceEvents": []},
        {"traceEvents": [], "otherData": {"pipeline": {"workers": [0, 1], "steps": 0}}},
        {"traceEvents": [{"ph": "X", "pid": 0}], "otherData": {"pipeline": {"workers": [0, 1], "steps": 1}}},
    ],
)
def test_a_trace_without_a_pipeline_step_is_rejected(tmp_path, content):
    (path := tmp_path / "trace.json").write_text(json.dumps(content))
    with pytest.raises(InputError, match=r"trace\.json"):
        read_pipeline_timeline(path, 1)


def test_runs_without_a_pipeline_or_a_trace_omit_the_figure(write_run):
    [plain] = draw_pipeline_timelines(compare([write_run("plain")]))
    assert plain.figure is None
    assert not plain.applicable
    comparison = compare([write_run("staged", settings={"mesh.stages": 3})])
    [untraced] = draw_pipeline_timelines(comparison)
    assert untraced.figure is None
    assert untraced.applicable
    assert "trace.json" in untraced.reason
    assert describe_experiment(comparison)["Mesh"].startswith("2 replicas × 3 stages × 4 shards")
    assert "bubbles" in run_table(comparison).note


def test_the_timelines_of_a_run_and_its_retimings_agree_with_their_step_times(tmp_path):
    result = simdist.run(build_scenario(), tmp_path / "run", progress=False)
    simdist.retime(tmp_path / "run", {"network.bandwidth": ["1Mbit/s", "1Gbit/s"]})
    comparison = compare([tmp_path / "run"])
    [run] = comparison.runs
    slow, same = run.retimed
    assert (same.path / "trace.json").read_bytes() == (run.path / "trace.json").read_bytes()
    for one in (run, slow):
        timeline = read_pipeline_timeline(one.path / "trace.json", 3)
        busy, idle = (one.steps[name][timeline.steps[0] - 1] for name in ("compute_seconds", "exposed_comm_seconds"))
        assert timeline.micro_batches == 3
        assert timeline.idle_share == pytest.approx(idle / (busy + idle))
    drawn = [*draw_pipeline_timelines(comparison)]
    assert [one.name for one in drawn] == ["pipeline_timeline", "pipeline_timeline_2"]
    assert "1 Mbit/s" in drawn[1].title
    assert "= 25%" in drawn[1].caption
    axes = result.plot.pipeline_timeline()
    assert "ideal: 25%" in axes.get_title(loc="left")
    pyplot.close(axes.figure)


@pytest.mark.slow
def test_the_memory_figure_of_a_pipeline_plan_shows_passes_instead_of_times():
    [axes] = memory_figure(plan(build_scenario())).axes
    names = [label.get_text() for label in axes.get_xticklabels()]
    assert names == ["forward", "backward", "forward", "backward", "optimizer"]
