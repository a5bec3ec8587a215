"""``simdist doctor --gpu`` goes on after a failure, and writes all results to one file."""

import json
import os
import time
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from simdist._src.base.errors import RunError
from simdist._src.frontend.checks import gpu_checks
from simdist._src.frontend.commands import gpu_report
from simdist._src.runs.scenario.overrides import override
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture


def test_every_check_runs_after_an_error_or_a_crash(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    checks = {
        "error": partial(int, "x"),
        "crash": partial(os._exit, 7),
        # A real Finding would import torch in the new process.
        "fine": partial(SimpleNamespace, _asdict=partial(dict, text="good", figures={"figure": 1})),
    }
    with pytest.raises(RunError, match=r"error, crash\.") as caught:
        gpu_report.report_checks(checks, {"torch": "2"})
    (path,) = tmp_path.iterdir()
    assert path.name in str(caught.value)
    report = json.loads(path.read_text())
    assert report["installation"] == {"torch": "2"}
    assert [result["passed"] for result in report["checks"].values()] == [False, False, True]
    assert "ValueError" in report["checks"]["error"]["traceback"]
    assert report["checks"]["error"]["text"].startswith("ValueError: invalid literal")
    assert "status 7" in report["checks"]["crash"]["text"]
    assert report["checks"]["fine"]["figures"] == {"figure": 1}


def test_a_check_that_hangs_is_ended(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(gpu_report, "CHECK_SECONDS", 0.1)
    with pytest.raises(RunError, match="hung"):
        gpu_report.report_checks({"hung": partial(time.sleep, 1000)}, {})


@pytest.mark.parametrize(("found", "error"), [(1.005, 0.005), (1.02, None), (float("nan"), None)])
def test_weights_may_differ_by_a_share_of_the_update(found, error):
    weights = [{"w": torch.tensor([10 + x], dtype=torch.float64)} for x in (found, 1.0, 0.0)]
    if error is None:
        with pytest.raises(RunError, match="weights"):
            gpu_checks._compare_weights(*weights)
    else:
        assert gpu_checks._compare_weights(*weights).figures["relative_error"] == pytest.approx(error)


@pytest.mark.parametrize("options", ["--gpu h100", "--gpu=h100", "--gpu t4", "--gpu", "--gpu --json"])
def test_any_name_or_none_leads_to_the_search_for_a_gpu(call, monkeypatch, options):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    status, _, message = call("doctor", *options.split())
    assert status == 2
    assert "no CUDA device" in message


@pytest.mark.parametrize(("gpu", "planned_on"), [("L4", ["l4"]), ("t4", []), ("", [])])
def test_only_a_gpu_with_a_data_sheet_is_planned(monkeypatch, gpu, planned_on):
    plan = Mock(return_value=SimpleNamespace(step_seconds=1, memory=SimpleNamespace(in_use=lambda: 1)))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(gpu_checks, "plan", plan)
    monkeypatch.setattr(gpu_checks, "_measure", lambda *_: {"step_seconds": 1, "peak_bytes": 1})
    figures = gpu_checks.list_checks(gpu)["speed and memory"]().figures
    assert [one.args[0].compute.device for one in plan.call_args_list] == planned_on
    assert ("plan" in figures) == bool(planned_on)


def test_losses_may_differ_by_a_share_of_their_change():
    assert gpu_checks._compare_losses([12, 10.02], [12, 10]) == pytest.approx(0.01)
    for last in (9.9, float("nan")):
        with pytest.raises(RunError, match="losses"):
            gpu_checks._compare_losses([12, last], [12, 10])


@pytest.mark.parametrize(("count", "has_nccl"), [(1, False), (2, True)])
def test_nccl_is_checked_with_two_gpus(monkeypatch, count, has_nccl):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    assert ("NCCL" in gpu_checks.list_checks("h100")) == has_nccl


@pytest.mark.parametrize("check", [gpu_checks.check_engine, gpu_checks.check_optimizer, gpu_checks.check_resume])
def test_the_checks_pass_with_the_cpu_as_the_device(monkeypatch, check):
    monkeypatch.setattr(gpu_checks, "STEPS", 2)
    monkeypatch.setitem(gpu_checks._SMALL_WORKLOAD, "depth", 1)
    monkeypatch.setattr(gpu_checks, "_make_scenario", partial(gpu_checks._make_scenario, device="cpu"))
    figures = check().figures
    assert figures == {"relative_error": 0} or len(figures["params_sha256"]) == 64


def test_both_loops_give_their_median_step_and_their_peak_memory(monkeypatch):
    small = {"workload.width": 16, "workload.depth": 1, "workload.hidden": 16, "workload.context": 8}
    scenario = override(gpu_checks._make_timed_scenario("h100"), {**small, "steps": 4, "engine.device": "cpu"})
    squares = (tick**2 for tick in count())
    monkeypatch.setattr(gpu_checks, "time", SimpleNamespace(perf_counter=squares.__next__))
    monkeypatch.setattr(torch.cpu, "reset_peak_memory_stats", lambda: None, raising=False)
    monkeypatch.setattr(torch.cpu, "max_memory_allocated", lambda: 1_234_567, raising=False)
    # The plain loop's steps take 1, 3 and 5 seconds, and simdist's 9, 11 and 13.
    assert gpu_checks.measure_speed(scenario).text.startswith("plain loop 3s, 1.23MB; simdist 11s, 1.23MB; plan ")


@pytest.mark.slow
@pytest.mark.cover(0)
@pytest.mark.parametrize("title", ["two DDP ranks", "two FSDP2 ranks"])
def test_two_ranks_pass_with_the_cpu_as_the_device(monkeypatch, title):
    with monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "is_available", lambda: True)
        check = gpu_checks.list_checks("")[title]
    monkeypatch.setattr(gpu_checks, "_make_scenario", partial(gpu_checks._make_scenario, device="cpu"))
    assert json.loads(json.dumps(check().figures))["relative_error"] < 1e-4
