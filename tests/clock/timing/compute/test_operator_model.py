"""The time of passes by kind of operator, and the settings that select it."""

import pytest
import torch

from simdist import ComputeSettings, Scenario
from simdist._src.base.compute_types import ATTENTION_BLOCK, PassOperators, count_attended_keys
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.device_specs import devices
from simdist._src.clock.timing.compute.operator_model import SOFTWARE
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.timing_builders import build_compute
from simdist._src.worker.counting.counter import WorkCounter
from simdist._src.worker.counting.work import merge_work
from simdist._src.worker.linalg.newton_schulz import newton_schulz

GPUS = [name for name in devices.names() if devices.get(name).kernels]


def time_op(op, **compute):
    return build_compute(Conditions(compute=compute)).roofline(op)


def describe_linear(tokens, inputs, outputs, format="bfloat16"):
    operands = tokens * inputs + tokens * outputs + inputs * outputs
    operators = PassOperators(operands=operands, activations=tokens * outputs, weights=inputs * outputs, calls=1)
    return ComputeOp(2.0 * tokens * inputs * outputs, purpose="forward", format=format, operators=operators)


@pytest.mark.slow
@pytest.mark.parametrize("software", SOFTWARE)
@pytest.mark.parametrize("device", GPUS)
def test_efficiency_grows_with_the_shape_and_stays_below_the_peak(device, software):
    ops = [describe_linear(size, size, size) for size in (256, 2048, 16384)]
    rates = [op.flops / time_op(op, device=device, software=software) for op in ops]
    assert rates == sorted(rates)
    assert 0.3 < rates[-1] / devices.get(device).peak("bfloat16") < 1


@pytest.mark.parametrize("software", SOFTWARE)
def test_small_passes_take_the_time_of_their_launches(software):
    seconds = {time_op(describe_linear(tokens, 64, 64), software=software) for tokens in (1, 64)}
    assert seconds == {SOFTWARE[software].host_seconds}


def test_the_dtype_selects_the_rate():
    fp8, bf16, fp32 = (describe_linear(8192, 8192, 8192, dtype) for dtype in ("float8", "bfloat16", "float32"))
    assert time_op(fp8) < time_op(bf16) < time_op(fp32, tf32=True) < time_op(fp32)
    assert time_op(fp8, device="a100") == time_op(bf16, device="a100")


@pytest.mark.parametrize("causal", [True, False])
@pytest.mark.parametrize(("length", "window"), [(128, None), (1024, None), (1024, 1), (1024, 129), (2048, 500)])
def test_attended_keys_are_those_of_the_blocks_that_a_mask_keeps(length, window, causal):
    distance = torch.arange(length)[:, None] - torch.arange(length)
    mask = (distance >= 0) & (distance < (window or length))
    blocks = mask.view(-1, ATTENTION_BLOCK, length // ATTENTION_BLOCK, ATTENTION_BLOCK).any(3).any(1).sum(1)
    kept = blocks.double().mean() if causal else blocks.max()
    assert count_attended_keys(length, window, causal) == pytest.approx(float(kept) * ATTENTION_BLOCK)


@pytest.mark.external
@pytest.mark.parametrize(("rows", "columns", "seconds"), [(4096, 4096, 5.1e-3), (65536, 16384, 1.008)])
def test_newton_schulz_takes_its_published_time(rows, columns, seconds):
    """The times are from microsoft/dion at de21d36b9cb9, ``qr/benchmark.ipynb``."""
    x = torch.empty(1, rows, columns, dtype=torch.bfloat16, device="meta")
    counter = WorkCounter([x])
    with counter.watch():
        newton_schulz(x)
    (work,) = merge_work(counter.matrix_work)
    op = ComputeOp(work.flops, work.memory_bytes, "optimizer", work=work.kind, format=work.format, kernels=work.kernels)
    assert time_op(op) == pytest.approx(seconds, rel=0.1)
    assert time_op(op, mfu=0.4) == time_op(op, products=0.676) == op.flops / (989e12 * 0.676)


BASE = Scenario.from_dict({"steps": 1, "workload": {"name": "teacher"}, "optimizer": {"name": "sgd", "lr": 0.1}})


@pytest.mark.parametrize("mfu", [0.4, 0.5])
@pytest.mark.parametrize(
    "set_mfu",
    [
        lambda mfu: ComputeSettings(mfu=mfu),
        lambda mfu: ComputeSettings().model_copy(update={"mfu": mfu}),
        lambda mfu: override(BASE, {"compute.mfu": mfu}).compute,
        lambda mfu: override(BASE, {"compute": {"mfu": mfu}}).compute,
        lambda mfu: override(override(BASE, {"compute.mfu": mfu}), {"compute.device": "h200"}).compute,
        lambda mfu: Scenario.from_dict(override(BASE, {"compute.mfu": mfu}).to_dict()).compute,
    ],
)
def test_a_given_mfu_times_passes_by_their_flops(set_mfu, mfu):
    op = describe_linear(4096, 4096, 4096)
    assert build_compute(Conditions(compute=set_mfu(mfu))).roofline(op) == op.flops / (989e12 * mfu)


def test_software_is_the_default_and_replaces_an_earlier_mfu():
    op = describe_linear(4096, 4096, 4096)
    restored = Scenario.from_dict(BASE.to_dict()).compute
    assert (restored.software, restored.mfu) == ("unknown", 0.4)
    changed = override(override(BASE, {"compute.mfu": 0.5}), {"compute.software": "eager"})
    assert build_compute(changed).roofline(op) == time_op(op, software="eager") != time_op(op)


@pytest.mark.parametrize("compute", [{"device": "cpu-core"}, {"device": "custom", "peak_flops": 1e12}])
def test_other_devices_ignore_the_operators(compute):
    op = describe_linear(4096, 4096, 4096)
    assert time_op(op, **compute) == time_op(ComputeOp(op.flops, format=op.format), **compute)


@pytest.mark.parametrize("compute", [{}, {"mfu": 0.5}])
def test_the_scale_applies_to_passes_only(compute):
    forward = describe_linear(4096, 4096, 4096)
    update = ComputeOp(1e12, purpose="optimizer", work="products")
    assert time_op(forward, scale=2.0, **compute) == 2 * time_op(forward, **compute)
    assert time_op(update, scale=2.0, **compute) == time_op(update, **compute)
