"""The choice of software and attention kernel."""

import pytest
import torch
import torch.nn.functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from simdist import ComputeSettings, Scenario
from simdist._src.base.compute_types import PassOperators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.operator_model import ATTENTION_KERNELS
from simdist._src.clock.timing.compute.uncertainty import find_compute_range
from simdist._src.runs.scenario.precision_warnings import review_gpu_settings

BLOCK = ComputeOp(4.1e12, operators=PassOperators(5.5e11, 2.8e11, 9.7e8, 3.9e8, 2.2e8, 8))
ATTENTION = ComputeOp(0.0, format="bfloat16", operators=PassOperators(attention_executed=1e12))


def time_pass(op, **compute):
    return ComputeSettings(**compute).operator_model.estimate_seconds(op)


def test_default_software_has_its_recorded_time():
    assert time_pass(BLOCK) == 0.008668678618169862


def test_eager_logits_cost_the_traffic_of_pytorchs_loss():
    logits, moved = torch.zeros(8, 64, dtype=torch.bfloat16, requires_grad=True), []

    class Traffic(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **(kwargs or {}))
            reads = () if "nll_loss" in function.__name__ else args  # it reads only the targets' elements
            tensors = [x for x in tree_leaves((reads, result)) if torch.is_tensor(x) and x.shape == logits.shape]
            moved.extend(x.nbytes for x in tensors if not function.is_view)
            return result

    with Traffic():
        torch.autograd.grad(F.cross_entropy(logits.float(), torch.zeros(8, dtype=torch.int64)), logits)
    elements = 3 * logits.numel()  # backward counts twice
    passes = ComputeOp(0.0, format="bfloat16", operators=PassOperators(activations=elements, logits=elements))
    model = ComputeSettings(software="eager").operator_model
    assert model.estimate_seconds(passes) * model.memory_bytes_per_second == pytest.approx(sum(moved))


def test_eager_code_has_the_same_host_in_plans_and_launches():
    planned = PassOperators(calls=10)
    times = {time_pass(ComputeOp(0.0, operators=x), software="eager") for x in (planned, planned.mark_eager())}
    assert len(times) == 1


@pytest.mark.parametrize("software", ["unknown", "eager", "fused", "megatron"])
@pytest.mark.parametrize(("kernel", "share"), [("flash1", 0.35), ("flash2", 0.35), ("tuned", 0.67)])
def test_attention_kernel_sets_the_rate_under_any_software(software, kernel, share):
    settings = ComputeSettings()
    rate = share * settings.sheet.peak("bfloat16") * settings.sheet.kernels.sustained / ATTENTION_KERNELS[kernel]
    assert time_pass(ATTENTION, software=software, attention_kernel=kernel) == pytest.approx(1e12 / rate)


@pytest.mark.parametrize(("software", "kernel"), [("eager", "flash2"), ("fused", "flash2"), ("megatron", "tuned")])
def test_named_software_has_its_usual_kernel(software, kernel):
    assert time_pass(BLOCK, software=software) == time_pass(BLOCK, software=software, attention_kernel=kernel)


@pytest.mark.parametrize(
    ("compute", "count"),
    [({}, 0), ({"device": "b200"}, 1), ({"device": "b200", "attention_kernel": "tuned"}, 0), ({"mfu": 0.5}, 1)],
)
def test_kernel_without_effect_is_named(compute, count):
    settings = {"workload": "byte_gpt", "optimizer": {"name": "sgd", "lr": 0.1}, "steps": 1}
    scenario = Scenario.from_dict({**settings, "compute": {"attention_kernel": "flash1", **compute}})
    assert sum("compute.attention_kernel" in line for line in review_gpu_settings(scenario)) == count


@pytest.mark.parametrize(
    ("compute", "ends"),
    [
        ({}, (0.7, 1.3)),
        ({"software": "fused"}, (0.8, 1.3)),
        ({"software": "eager"}, (0.8, 1.4)),
        ({"software": "megatron"}, (0.8, 1.1)),
    ],
)
def test_range_follows_the_software(compute, ends):
    assert find_compute_range(ComputeSettings(**compute)) == ends


def test_a_cpu_core_has_a_narrow_range_only_if_its_speed_is_given():
    assert find_compute_range(ComputeSettings(device="cpu-core")) == (0.5, 1.6)
    assert find_compute_range(ComputeSettings(device="cpu-core", mfu=0.4)) == (0.92, 1.08)
