"""Each term of the operator model, on a GPU and software whose round constants make it easy to compute by hand."""

from types import SimpleNamespace

import pytest

from simdist._src.base.compute_types import PassOperators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.device_specs import KernelRates
from simdist._src.clock.timing.compute.operator_model import OperatorModel, Software

PEAKS = {"": 1000, "bfloat16": 1000, "float8": 2000, "tf32": 500, "float32": 100, "float64": 50}
GPU = SimpleNamespace(
    kernels=KernelRates(0.5, 0.4, 0.2, traffic=3, call_seconds=7, sustained=0.8, source=""),
    memory_bytes_per_second=60,
    peak=PEAKS.__getitem__,
    matmul_dtype=lambda dtype: dtype,
)
SOFTWARE = Software(matmul=1.6, attention=2.4, activation_accesses=5, weight_accesses=3, host_seconds=0)


def estimate(flops=0, dtype="bfloat16", software=SOFTWARE, tf32=False, **operators):
    factors = {"float8_factor": 0.9, "exposed_traffic": 0.25, "tuned_attention_factor": 0.5}
    model = OperatorModel(GPU, software, memory_bytes_per_second=40, tf32=tf32, **factors)
    return model.estimate_seconds(ComputeOp(flops, format=dtype, operators=PassOperators(**operators)))


@pytest.mark.parametrize(
    ("dtype", "tf32", "seconds"),
    [("bfloat16", True, 4), ("float32", False, 40), ("float32", True, 8), ("float8", False, 1.8)],
)
def test_matmuls_run_at_a_share_of_their_dtypes_peak(dtype, tf32, seconds):
    assert estimate(1500, dtype, tf32=tf32, attention_flops=500) == pytest.approx(seconds)


@pytest.mark.parametrize(("dtype", "size"), [("bfloat16", 2), ("tf32", 4), ("float32", 4), ("float64", 8)])
def test_memory_traffic_follows_the_size_of_the_dtype(dtype, size):
    assert estimate(dtype=dtype, operands=10) == pytest.approx(size)
    assert estimate(dtype=dtype, activations=8, weights=40) == pytest.approx(4 * size)


@pytest.mark.parametrize(("compiles", "seconds"), [(False, 2), (True, 1.4)])
def test_compiled_activations_are_accessed_twice(compiles, seconds):
    software = SOFTWARE._replace(compiles=compiles)
    assert estimate(software=software, activations=8, compiled_activations=4) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("changes", "seconds"),
    [({}, 2.4 * 8 + 0.5), ({"compiles": True}, 2.4 * 6 + 2 + 0.5), ({"tuned_attention": True}, 2.4 * 5)],
)
def test_attention_runs_at_the_rate_of_its_kernel(changes, seconds):
    parts = {"attention_executed": 1600, "tuned_attention": 320, "compiled_attention": 320}
    assert estimate(software=SOFTWARE._replace(**changes), **parts) == pytest.approx(seconds)


@pytest.mark.parametrize(("host_seconds", "seconds"), [(10, 42), (20, 60)])
def test_the_slower_of_host_and_kernels_sets_the_time_of_calls(host_seconds, seconds):
    assert estimate(software=SOFTWARE._replace(host_seconds=host_seconds), calls=3) == pytest.approx(seconds)


@pytest.mark.parametrize(("flops", "operands", "seconds"), [(1000, 10, 4 + 0.25 * 2), (250, 10, 2 + 0.25 * 1)])
def test_the_longer_of_arithmetic_and_traffic_hides_most_of_the_shorter(flops, operands, seconds):
    assert estimate(flops, operands=operands) == pytest.approx(seconds)


def test_the_loss_accesses_the_logits_less_often():
    software = SOFTWARE._replace(logit_accesses=2.0)
    assert estimate(software=software, activations=8, logits=4) == pytest.approx(1 + 0.4)


def test_the_default_float8_factor_is_the_fitted_one():
    op = ComputeOp(1000, format="float8", operators=PassOperators())
    assert OperatorModel(GPU, SOFTWARE, 40).estimate_seconds(op) == pytest.approx(
        0.93 * 1.6 * 1000 / (0.5 * 2000) / 0.8
    )
