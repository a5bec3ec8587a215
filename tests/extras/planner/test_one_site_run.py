"""Reports compare every winner with one site alone, which needs no further training."""

import numpy as np
import pytest

import simdist
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.one_site_run import is_exact, record_one_site
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.loss_metrics import time_to_loss
from simdist._src.reports.figures.time_vs_bandwidth import plot_time_vs_bandwidth
from simdist._src.reports.page.experiment_summary import describe_experiment
from simdist._src.reports.page.headline import build_headline_table, state_conclusion
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError
from tests.training.optimizers.catalogue import CASES
from tests.training.schedules.test_invariants import DECODER, configure

SCENARIO = configure(
    "every_step",
    workload={**DECODER, "validation_batches": 2},
    mesh={"replicas": 2, "shards": 1},
    optimizer={"name": "orth_dion", "lr": 0.02, "rank": 2},
)


@pytest.fixture(scope="module")
def distributed(tmp_path_factory):
    run = simdist.run(SCENARIO, tmp_path_factory.mktemp("sites") / "run", progress=False)
    run.retime(bandwidth=["1Mbit/s", "10Gbit/s"])
    return run


@pytest.mark.slow
def test_the_reference_equals_a_run_on_one_site(distributed, tmp_path):
    alone = simdist.run(override(SCENARIO, {"mesh.replicas": 1, "workload.batch": 2}), tmp_path / "run", progress=False)
    np.testing.assert_allclose(alone.steps.train_loss, distributed.steps.train_loss, rtol=1e-9)
    comparison = build_comparison([distributed.folder])
    reference = comparison.one_site
    assert reference.seconds == pytest.approx(alone.summary["simulated_seconds"], rel=1e-9)
    [even] = distributed.retime(bandwidth=reference.pays_from)
    assert time_to_loss(even.record.steps, comparison.target.loss) == pytest.approx(reference.seconds, rel=1e-6)


@pytest.mark.slow
def test_the_first_screen_shows_the_reference_and_the_device(distributed):
    comparison = build_comparison([distributed.folder])
    assert "One site alone: 1 of the 2 workers" in state_conclusion(comparison)
    assert build_headline_table(comparison).rows[-1][-1].value == pytest.approx(comparison.one_site.seconds)
    [line] = [line for line in plot_time_vs_bandwidth(comparison).axes[0].lines if line.get_gid() == "one site"]
    assert line.get_ydata()[0] == comparison.one_site.seconds
    assert "custom" in describe_experiment(comparison)["Device"]


@pytest.mark.parametrize(
    "changes",
    [
        {"schedule": "diloco"},
        {"wire.grads": "int8"},
        {"wire.activations": "int8", "mesh.stages": 2},
        {"wire.factors": "sign"},
        {"compression.replicas": "powersgd"},
        {"clip_grad_norm": 1, "clip_grad_scope": "replica"},
    ],
    ids=str,
)
def test_methods_that_depend_on_the_replicas_are_not_exact(changes):
    assert is_exact(override(SCENARIO, {"wire.grads": "bf16"}))
    assert not is_exact(override(SCENARIO, changes))


@pytest.mark.slow
def test_a_compressor_that_cannot_be_loaded_is_not_missed_on_one_site(tmp_path):
    source = tmp_path / "mine.py"
    source.write_text("from simdist._src.worker.codecs.casts import BFloat16\nclass Mine(BFloat16): pass\n")
    compression = {"name": "error_feedback", "codec": f"{source}:Mine"}
    settings = {"optimizer": {"name": "adamw", "lr": 0.01}, "compression.replicas": compression}
    run = simdist.run(SCENARIO, tmp_path / "run", settings=settings, progress=False)
    run.retime(bandwidth=["1Mbit/s", "10Gbit/s"])
    assert build_comparison([run.folder]).one_site.workers == 1


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("changes", [{"wire.grads": "int8"}, {"schedule": {"name": "muloco", "every": 3}}], ids=str)
def test_an_inexact_method_has_its_own_losses_at_the_times_of_one_site(changes, tmp_path):
    scenario = override(SCENARIO, changes)
    across = simdist.run(scenario, tmp_path / "across", progress=False)
    across.retime(bandwidth=["10Gbit/s"])
    alone = simdist.run(scenario, tmp_path / "one", settings={"mesh.replicas": 1, "workload.batch": 2}, progress=False)
    comparison = build_comparison([across.folder])
    kept = {**across.record.steps, "simulated_seconds": alone.record.steps["simulated_seconds"]}
    assert comparison.one_site.seconds == pytest.approx(time_to_loss(kept, comparison.target.loss))
    assert "losses measured across sites" in state_conclusion(comparison, with_details=False)


@pytest.mark.parametrize("name", ["fedavg", "async_local_sgd"])
def test_a_schedule_with_a_server_is_not_planned_on_one_site(name):
    with pytest.raises(InputError, match="server"):
        record_one_site(configure(name, mesh={"replicas": 4})).simulate()


def test_optimizers_claim_exactness_only_where_the_shared_suite_confirms_it():
    assert [case.id for case in CASES if case.rule.averages_exactly and case.replicated is None] == []


@pytest.mark.slow
def test_a_run_that_does_not_fit_one_site_is_rejected():
    settings = {"workload.depth": 1, "workload.batch": 64}
    [large] = build_plan_scenarios("llama3-8b", settings, {}, SiteLayout(2, 1, "1Gbit/s")).values()
    for scenario in (large, override(SCENARIO, {"mesh.shards": 2})):
        with pytest.raises(InputError, match="fit one site"):
            record_one_site(scenario).simulate()


@pytest.mark.slow
def test_a_method_that_misses_the_target_has_a_reference_at_easier_ones(distributed):
    reached, missed = build_comparison([distributed.folder]), build_comparison([distributed.folder], 1e-3)
    [easier] = missed.vary_target([reached.target.loss])
    # Only a report's own target is retimed at its crossovers.
    interpolated = pytest.approx(reached.one_site.pays_from, rel=0.05)
    assert (missed.one_site, easier.one_site) == (None, reached.one_site._replace(pays_from=interpolated))
    assert ["One site" in " ".join(one.target_cautions) for one in (missed, easier)] == [True, False]


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "stages", "site"), [(1, 2, 1), (2, 2, 1), (1, 4, 2)])
def test_a_pipeline_across_sites_equals_a_run_without_stages_on_one(tmp_path, replicas, stages, site):
    network = {"topology": "two-level", "island_size": site, "bandwidth": "1Mbit/s"}
    base = override(SCENARIO, {"steps": 2, "workload.depth": 4, "network": network})
    settings = {"mesh.replicas": replicas, "mesh.stages": stages, "accumulate": 2, "schedule": "pipeline"}
    across = simdist.run(base, tmp_path / "across", settings=settings, progress=False)
    across.retime(bandwidth=["10Gbit/s"])
    merged = {"mesh.replicas": site, "accumulate": 2 * replicas // site}
    alone = simdist.run(base, tmp_path / "alone", settings=merged, progress=False)
    np.testing.assert_allclose(alone.steps.train_loss, across.steps.train_loss, rtol=1e-9)
    [times] = build_comparison([across.folder]).alone.values()
    np.testing.assert_allclose(times.seconds, alone.steps.simulated_seconds, rtol=1e-9)
