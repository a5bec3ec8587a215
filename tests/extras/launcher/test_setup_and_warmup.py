"""Setup and warm-up stay out of a launch's means, and count as often as they occur in a loss curve."""

import json

import pytest

import simdist
from simdist._src.clock.communication.descriptors import CollectiveOp, SendOp
from simdist._src.extras.launcher.driver.one_site import _check_data_parallel, simulate_one_site
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.runs.retime.inputs import read_timing_config
from simdist._src.runs.storage.run_reader import read_run
from simdist.errors import InputError
from tests.extras.launcher.scripts import validated_ddp
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

pytestmark = pytest.mark.usefixtures("warm_host")

GRADIENT = 4 * validated_ddp.WIDTH**2
FACTORS = 2 * 4 * validated_ddp.WIDTH * validated_ddp.RANK


def launch(folder, *args, steps=None, **options):
    if steps:
        options["losses"] = folder / "curve.csv"
        options["losses"].write_text(f"step,val_loss\n{steps // 2},4\n{steps},3\n")
    return simdist.launch(validated_ddp.__file__, args, out=folder / "run", shapes_only=True, max_steps=4, **options)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return launch(tmp_path_factory.mktemp("nodes"), workers=8, nodes=2)


def test_retime_and_compare_average_the_steps_of_the_headline(run, call):
    retimed = json.loads(call("retime", str(run.folder), "--set", "network.bandwidth=1Gbit/s", "--json")[1])
    compared = json.loads(call("compare", str(run.folder), str(run.folder), "--json")[1])
    means = retimed["runs"][0]["networks"][0]["steady_means"]
    assert means == pytest.approx({key: compared["numbers"][key][0] for key in means})
    for stored in (run.summary["steady_means"], retimed["runs"][0]["networks"][0]["summary"]["steady_means"]):
        assert stored == pytest.approx({key: means[key] for key in means.keys() - {"bottleneck_bytes_per_step"}})
    seconds = means["compute_seconds_per_step"] + means["exposed_comm_seconds_per_step"]
    assert seconds == pytest.approx(run.summary["step_seconds"])
    sent = pytest.approx(2 * 7 / 8 * GRADIENT, rel=1e-5)
    assert means["sent_bytes_per_worker_per_step"] == sent
    assert means["bottleneck_bytes_per_step"] / 2 == sent  # the ring leaves each node once
    assert sum(row["a"] for row in compared["sent_bytes_per_worker_per_step"]) == sent


def test_a_validation_on_one_rank_is_no_imbalance(run):
    assert not any("FLOPs of" in note for note in run.summary["notes"])


def test_one_site_takes_twice_the_compute_of_two(run):
    alone = simulate_one_site(read_run(run.folder), read_timing_config(run.folder))
    assert alone.workers == 4
    assert alone.seconds[2] - alone.seconds[1] == pytest.approx(2 * run.steps.compute_seconds[2], rel=0.02)


@pytest.mark.cover(0)
@pytest.mark.parametrize(("cluster", "site"), [(["1xh100"] * 2, "1xh100"), (["2xa100", "2xh100"], "2xh100")])
def test_a_reports_one_site_line_equals_a_launch_there(tmp_path_factory, cluster, site):
    across = launch(tmp_path_factory.mktemp("across"), steps=100, cluster=cluster, link="1Gbit/s")
    alone = launch(tmp_path_factory.mktemp("alone"), steps=100, cluster=[site])
    reference = build_comparison([across.folder], 3.0).one_site
    assert reference.seconds == pytest.approx(alone.summary["simulated_seconds"], rel=0.02)


REDUCTION = CollectiveOp("all_reduce", "workers", "grad_reduce", "", "fp32", GRADIENT)


@pytest.mark.parametrize(
    "steps",
    [
        [[REDUCTION], []],
        [[REDUCTION, CollectiveOp("all_reduce", "workers", "optimizer", "", "fp32", FACTORS)]],
        [[REDUCTION, SendOp(1, GRADIENT, "activations", "", "fp32", "", True)]],
    ],
)
def test_only_data_parallel_sites_have_a_one_site_line(steps):
    with pytest.raises(InputError, match="its sites"):
        _check_data_parallel(steps, 2)


@pytest.mark.slow
def test_a_compressing_hook_has_a_one_site_line(tmp_path):
    across = launch(tmp_path, 2, steps=50, cluster=["1xh100"] * 2, link="1Gbit/s")
    assert simulate_one_site(read_run(across.folder), read_timing_config(across.folder)).workers == 1


@pytest.mark.slow
@pytest.mark.cover(ids=["100-300"])
@pytest.mark.parametrize(("warmup", "steps"), [(100, 300), (100, 50), (2, 50)])
def test_a_curve_has_the_whole_warmup_of_powersgd(tmp_path, warmup, steps):
    run = launch(tmp_path, warmup, steps=steps, workers=2)
    assert run.steps.sent_bytes_per_worker.tolist()[2:] == ([GRADIENT] * warmup + [FACTORS] * steps)[2:steps]
    assert steps < warmup or any(f"times after {warmup} steps of warm-up" in note for note in run.summary["notes"])


@pytest.mark.cover(0)
def test_the_step_time_of_powersgd_is_that_of_compressed_steps(tmp_path, call):
    run = launch(tmp_path, 1000, workers=2)
    assert [kind["sent_bytes_per_worker_per_step"] for kind in run.summary["communication"]] == [FACTORS]
    retimed = json.loads(call("retime", str(run.folder), "--set", "network.bandwidth=1Gbit/s", "--json")[1])
    assert retimed["runs"][0]["networks"][0]["summary"]["step_seconds"] == run.summary["step_seconds"]
