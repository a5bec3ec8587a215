"""The files that ``simdist init --method`` writes pass their own test and define a valid comparison."""

import math
from pathlib import Path

import pytest

from simdist._src.base.settings.registry import load_file
from simdist._src.frontend.commands.init_command import METHODS, TEMPLATES
from simdist._src.runs.sweep.runner import expand_sweep
from simdist.testing import check_method
from tests.pages.blocks import blocks_of
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

SMALL = {"workload": {"name": "teacher", "matrices": 1}}


def count_top_k_bytes(scenario, shapes):
    """Each of two replicas sends its message to the other."""
    return scenario.steps * 2 * sum(6 * max(1, round(0.05 * math.prod(shape))) for shape in shapes.values())


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("kind", METHODS)
def test_template_passes_check_method(call, kind, monkeypatch):
    monkeypatch.setattr(f"{check_method.__module__}._LONG_STEPS", 48)  # no template has a period above 4
    assert call("init", "--method", kind)[0] == 0
    module = load_file(Path("method.py"))
    mesh, formula = ((2, 1), count_top_k_bytes) if kind == "compression" else ((2, 2), None)
    assert {"bytes", "resume", "plan"} <= {
        *check_method(module.METHOD, SMALL, meshes=[mesh], sent_bytes=formula).passed
    }
    scenarios = [module.scenario(), *(point.scenario for point in expand_sweep(module.study().untuned))]
    assert ["method.py:My" in scenario.to_yaml() for scenario in scenarios] == [True, False, False, True]


@pytest.mark.slow
def test_failed_test_stops_the_comparison(call, warm_python):
    call("init", "--method", "codec")
    file = Path("method.py")
    file.write_text(file.read_text().replace("lower = ", "lower = missing + "))
    done = warm_python.run("method.py")
    assert (done.returncode, done.stderr.count("in MyCodec.encode")) == (3, 1), done.stderr
    assert not Path("runs").exists()


def test_manual_shows_the_compression_template():
    block, variant = [block for block in blocks_of("docs/write_a_method.md") if block.language == "python"]
    assert block.text.strip() == (TEMPLATES / "compression.txt").read_text("utf-8").strip()
    assert variant.text in (TEMPLATES.parents[4] / "scenarios" / "custom_shrinking_rank.py").read_text("utf-8")


@pytest.mark.parametrize("words", [["--method", "optimiser"], ["ddp", "--method", "codec"], ["codec"]])
def test_invalid_kind_writes_nothing(call, words):
    status, _, message = call("init", *words)
    assert (status, "--method" in message, list(Path().iterdir())) == (2, True, [])
