"""Measured encode and decode times in ``compute.codec`` override the device model's estimates."""

from __future__ import annotations

from pathlib import Path

import pytest

from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.codec_profiles import load_codec_times
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.worker.codecs import codec_named
from simdist.errors import InputError

MEASURED = "{topk: {encode: {1e3: 1s, 1e9: 1s}, decode: {1e3: 0.5s, 1e9: 0.5s}}, bf16: {encode: {1e3: 7s}}}"


def computing(codec: str, grads: str) -> float:
    """Return what a worker of two computes in a planned step, one thing after the other."""
    small = {"workload.width": 64, "workload.depth": 1, "workload.heads": 2, "workload.batch": 1, "mesh.shards": 2}
    own = {"overlap.policy": "none", "wire.params": "fp32", "wire.grads": grads, "compute.codec": codec}
    (scenario,) = build_plan_scenarios("gpt2-124m", {**small, **own}, {}).values()
    return plan(scenario).split["compute_seconds"]


@pytest.mark.slow
def test_measured_seconds_stand_in_for_the_price(tmp_path: Path) -> None:
    file = tmp_path / "codecs.yaml"
    file.write_text(MEASURED)
    free, priced, measured = (computing(codec, "topk") for codec in ("free", "priced", str(file)))
    assert free < priced < free + 0.1
    # two units' gradients are scattered: each is encoded in a second, and decoded in half of one
    assert measured == pytest.approx(free + 2 * 1.5, abs=1e-9)
    # what the file does not name is priced as without one
    assert computing(str(file), "int8") == computing("priced", "int8") > computing("free", "int8")


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "got None.*encode"),
        ("topk: 3ms", "topk: got '3ms'"),
        ("topkk: {encode: {1e6: 1ms}}", "topkk: .*unknown codec.*mean 'topk'"),
        ("topk(frction=3): {encode: {1e6: 1ms}}", "frction"),
        ("'mine.py:Mine': {encode: {1e6: 1ms}}", "mine.py:Mine: .*`name`"),
        ("topk: {encodes: {1e6: 1ms}}", "topk: .*key 'encodes'"),
        ("topk: {encode: 1ms}", "topk.encode: got '1ms'.*durations"),
        ("topk: {encode: {many: 1ms}}", "topk.encode: could not convert"),
        ("topk: {encode: {1e6: soon}}", "topk.encode: "),
        ("topk: {encode: {1e6: -1}}", "topk.encode: "),
        ("topk: {encode: {0: 1ms}}", "topk.encode: got 0:.*positive"),
    ],
)
def test_files_that_say_something_else_are_refused(tmp_path: Path, text: str, says: str) -> None:
    file = tmp_path / "codecs.yaml"
    file.write_text(text)
    with pytest.raises(InputError, match=says) as refused:
        load_codec_times(str(file))
    assert str(file) in str(refused.value)


def test_settings_may_be_written_in_any_way(tmp_path: Path) -> None:
    file = tmp_path / "codecs.yaml"
    file.write_text("{'topk(fraction=1e-2)': {encode: {1: 1s}}, 'topk(fraction=2e-2)': {encode: {1: 2s}}}")
    times = load_codec_times(str(file))
    assert times is not None
    seconds = {
        name: times.seconds(ComputeOp(1.0, purpose="encode", what=codec_named(name).label, numbers=1))
        for name in ("topk", "topk(fraction=0.01)", "topk(fraction=0.02)", "topk(fraction=0.03)")
    }
    assert list(seconds.values()) == [1.0, 1.0, 2.0, None]


@pytest.mark.slow
def test_a_codec_of_ones_own_is_named_as_the_ledger_has_it(tmp_path: Path) -> None:
    code, file = tmp_path / "mine.py", tmp_path / "codecs.yaml"
    code.write_text("from simdist._src.worker.codecs.sign import Sign\nclass Mine(Sign):\n    name = 'mine'\n")
    file.write_text("mine: {encode: {1e3: 1s}, decode: {1e3: 0}}")
    free = computing("free", f"{code}:Mine")
    assert computing(str(file), f"{code}:Mine") > free + 1


@pytest.mark.parametrize(
    "cost", ["None", "CodingCost(-1.0)", "CodingCost(float('nan'))", "CodingCost(1.0, float('inf'))"]
)
def test_a_codec_whose_cost_is_none_is_refused_by_name(tmp_path: Path, cost: str) -> None:
    code = tmp_path / "odd.py"
    code.write_text(
        "from simdist._src.worker.codecs.sign import Sign\nfrom simdist._src.base.compute_types import CodingCost\n"
        f"class Odd(Sign):\n    name = 'odd'\n    def encode_cost(self, sent):\n        return {cost}\n"
    )
    with pytest.raises(InputError, match=r"odd\.encode_cost: got"):
        computing("priced", f"{code}:Odd")
