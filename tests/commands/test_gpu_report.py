"""``simdist doctor --gpu`` goes on after a failure, and writes all results to one file."""

import json
import os
import time
from functools import partial

import pytest
import torch

from simdist.commands import gpu_report
from simdist.errors import RunError
from simdist.testing import gpu_checks
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture


@pytest.mark.slow
def test_every_check_runs_after_an_error_or_a_crash(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    checks = {
        "error": partial(int, "x"),
        "crash": partial(os._exit, 7),
        "fine": partial(gpu_checks.Finding, "good", {"figure": 1}),
    }
    with pytest.raises(RunError, match=r"error, crash\.") as caught:
        gpu_report.report_checks(checks, {"torch": "2"})
    (path,) = tmp_path.iterdir()
    assert path.name in str(caught.value)
    report = json.loads(path.read_text())
    assert report["installation"] == {"torch": "2"}
    assert [result["passed"] for result in report["checks"].values()] == [False, False, True]
    assert "ValueError" in report["checks"]["error"]["traceback"]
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


@pytest.mark.parametrize(("gpu", "named"), [("h100", "no CUDA device"), ("h101", "h101")])
def test_a_missing_or_unknown_gpu_is_an_error(call, monkeypatch, gpu, named):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    status, _, message = call("doctor", "--gpu", gpu)
    assert status == 2
    assert named in message


@pytest.mark.parametrize(("count", "has_nccl"), [(1, False), (2, True)])
def test_nccl_is_checked_with_two_gpus(monkeypatch, count, has_nccl):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    assert ("NCCL" in gpu_checks.list_checks("h100")) == has_nccl
