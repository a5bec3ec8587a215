"""The analysis of the held-out sharded jobs, on values that can be checked by hand."""

import pytest

from analysis.fidelity.sharded_jobs.__main__ import HERE, MARKER, PAGE
from analysis.fidelity.sharded_jobs.cases import CASES
from analysis.fidelity.sharded_jobs.compare import read_steps, render_results
from simdist._src.base.files.yaml_io import dump_yaml


@pytest.mark.slow
def test_the_page_shows_the_committed_results():
    assert PAGE.read_text("utf-8").split(MARKER)[1].strip() == render_results(read_steps(HERE / "data"))


@pytest.mark.slow
def test_errors_and_crossovers_of_hyperbolas(tmp_path):
    for case in CASES:
        assert "|" not in render_results(read_steps(tmp_path, CASES[:1]))
        methods = {}
        for method, fixed, megabits in [("AdamW", 0.5, 1), ("Muon", 1, 80), ("Orth-Dion", 2, 10)]:
            seconds = fixed + megabits / case.rate
            factor = 0.1 if (case.layout, method) == ("FSDP, 4 ranks", "Muon") else 0.95
            methods[method] = {
                "profile": {"forward": fixed / 4, "backward": fixed / 4},
                "measured": {"step_seconds": seconds, "seconds": [9, *[seconds] * 5]},
                "window": {"warmup": 1},
                "predicted": {"step_seconds": factor * seconds, "step_bytes": megabits * 1e6 / 16},
                "loss_error": 0,
            }
        result = {"network": {"bandwidth": f"{case.rate}Mbit/s"}, "methods": methods}
        (tmp_path / case.file_name).write_text(dump_yaml(result))
    text = render_results(read_steps(tmp_path))
    assert "3 of 3 layouts, and 4 of 6 crossovers" in text
    assert "| FSDP, 4 ranks | 24 | 5.0%, -90% | 50.0%, -50% |" in text
    assert "| FSDP, 4 ranks, 3 ms: Muon and Orth-Dion | 70 | none | 70 |" in text
    assert "only 6 of 6 crossovers. Of 72 pairs" in " ".join(text.split())
