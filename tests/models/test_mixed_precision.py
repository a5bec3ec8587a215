"""Models in 16 bits: the dtype of the loss, the casts of units' inputs, and the dtypes in which matmuls are timed."""

from collections import Counter, namedtuple
from dataclasses import make_dataclass
from pathlib import Path

import pytest
import torch

import simdist
from simdist._src.base.compute_types import DtypeFlops, PassOperators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.extras.planner.core import plan
from simdist._src.models.module_adapter.input_casts import InputCast
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.parallelism.dtype_split import PassPart, split_by_dtype
from simdist._src.worker.program.objective import MicroBatch, RngKey
from simdist.errors import InputError
from tests.models.precision_models import ATTENTION, BATCH, CONVOLUTION, LINEAR

FILE = Path(__file__).with_name("precision_models.py")
SHARDED = Path(__file__).parents[1] / "training" / "parallelism" / "sharded_model.py"
BFLOAT16 = {"precision.param_dtype": "bfloat16"}
DECODER = {"width": 8, "depth": 1, "heads": 2, "hidden": 8, "context": 4, "batch": 1, "validation_batches": 1}
DEVICE = {"device": "custom", "peak_flops": 1e9, "peaks": {"bfloat16": 1e9, "float16": 1e9, "float32": 1e8}}


def describe_module(name, file=FILE):
    loss = None if name.endswith("Loss") else f"{file}:loss"
    module = {"model": f"{file}:{name}", "dataset": f"{file}:make_data", "loss": loss}
    return {"name": "module", **module, "batch": BATCH, "validation_batches": 1}


def make_scenario(workload, changes=None):
    workload = describe_module(workload) if isinstance(workload, str) else workload
    settings = {"steps": 1, "workload": workload, "optimizer": {"name": "sgd", "lr": 0.1}, "compute": DEVICE}
    return override(Scenario.from_dict(settings), changes or {})


def step(scenario):
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        (outcome,) = engine.steps(1, 1)
        return outcome


T5 = {"d_model": 8, "d_kv": 4, "d_ff": 8, "vocab_size": 256, "num_layers": 1, "num_decoder_layers": 1, "num_heads": 2}
WORKLOADS = {
    "decoder": {"name": "decoder", **DECODER, "vocabulary": 256},
    "byte_gpt": {"name": "byte_gpt", **DECODER},
    "teacher": {"name": "teacher", "rows": 8, "columns": 8, "matrices": 1, "bias": False, "noise": 0},
    **{name: describe_module(name) for name in ("Plain", "OwnLoss", "CheckpointedLoss")},
    # This class does not cast its logits, unlike most.
    "t5": {"name": "transformers", "model": "t5", "config": T5, "context": 4, "batch": 1},
}


@pytest.mark.slow(quick=4)
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        *((name, BFLOAT16) for name in WORKLOADS if name != "t5"),
        pytest.param("t5", BFLOAT16, marks=pytest.mark.slow),
        ("decoder", {"dtype": "bfloat16"}),
        ("Autocast", {}),
    ],
)
def test_losses_are_float32_unless_the_output_is_unchanged(name, changes):
    def list_rounded(output_dtype):
        report = step(
            make_scenario(WORKLOADS.get(name, name), changes | {"precision.output_dtype": output_dtype})
        ).report
        return [torch.tensor(report[key]).bfloat16().item() == report[key] for key in ("train_loss", "val_loss")]

    assert list_rounded(None) == [False, False]
    assert list_rounded("unchanged")[0]
    assert torch.nn.functional.mse_loss(*torch.ones(2, 1, dtype=torch.bfloat16)).dtype == torch.bfloat16


def test_a_task_that_ignores_the_output_dtype_gets_a_float32_loss():
    task = build_task(make_scenario(WORKLOADS["decoder"], BFLOAT16))
    task.output_dtype = None
    params, micro = (
        {name: x.bfloat16() for name, x in task.initial().items()},
        MicroBatch(task.batch(0, 1), RngKey(0, 1)),
    )
    first, last = task.split_stages([1])
    (staged,) = last.run(params, {}, first.run(params, {}, (), micro, ()).outputs, micro, ()).outputs
    losses = task.forward(params, {}, micro)[0], task.judge(params, {}, micro.data), staged
    assert {loss.dtype for loss in losses} == {torch.float32}


@pytest.mark.parametrize(("name", "is_noted"), [("Plain", False), ("OwnLoss", False), ("WrittenLoss", True)])
def test_only_a_loss_that_stays_in_16_bits_gets_a_note(name, is_noted):
    scenario = make_scenario(name, BFLOAT16)
    notes = build_job(scenario, build_task(scenario)).notes
    assert [note.partition(":")[0] for note in notes] == ["precision.output_dtype"] * is_noted


def test_param_dtype_alone_reduces_in_the_runs_dtype():
    scenario = make_scenario(WORKLOADS["teacher"], BFLOAT16)
    assert (scenario.codecs["params"], scenario.codecs["grads"]) == ("bf16", "fp32")
    assert build_job(scenario, build_task(scenario)).precision.reduce == torch.float32


def test_units_get_their_inputs_in_the_compute_dtype():
    scenario = make_scenario(describe_module("WithTable", SHARDED), BFLOAT16)
    exact = step(override(scenario, {"precision": {}})).report["val_loss"]
    assert step(scenario).report["val_loss"] == pytest.approx(exact, rel=0.02)
    with pytest.raises(InputError, match=r"precision\.param_dtype: got 'bfloat16'"):
        step(override(scenario, {"precision.cast_forward_inputs": False}))


def test_inputs_are_cast_within_containers():
    tables, cache = make_dataclass("Tables", ["cos"]), [torch.ones(1, dtype=torch.int64)]
    pair = namedtuple("pair", "x cache")(torch.ones(1), cache)
    (first,), keywords = InputCast(torch.bfloat16)(None, (pair,), {"tables": [tables(torch.ones(1))]})
    assert first.x.dtype == keywords["tables"][0].cos.dtype == torch.bfloat16
    assert first.cache is cache


@pytest.mark.slow
def test_stages_and_plans_cast_the_inputs_of_units(tmp_path):
    whole = make_scenario(describe_module("WithTable", SHARDED), BFLOAT16)
    staged = override(whole, {"mesh.stages": 2, "mesh.split_at": ["blocks.1"]})
    run = simdist.run(staged, tmp_path / "run", progress=False)
    assert run.summary["final_val_loss"] == pytest.approx(step(whole).report["val_loss"], rel=1e-6)
    assert plan(whole).memory.known


MIXING = CONVOLUTION + ATTENTION
#: The forward FLOPs by dtype.
TIMED = [
    ("Plain", {}, {"float32": 2 * LINEAR + MIXING}),
    ("Plain", {"wire.params": "bf16"}, {"bfloat16": 2 * LINEAR + MIXING}),
    *((name, {}, {"bfloat16": 2 * LINEAR + MIXING}) for name in ("Autocast", "OwnDevice", "ForGPU")),
    ("Half", {}, {"float16": 2 * LINEAR + MIXING}),
    ("Partly", {}, {"float32": 2 * LINEAR, "bfloat16": MIXING}),
    ("WideHead", BFLOAT16, {"float32": LINEAR, "bfloat16": LINEAR + MIXING}),
]


@pytest.mark.filterwarnings("ignore:.*CUDA is not available")
@pytest.mark.slow(quick=5)
@pytest.mark.parametrize(("name", "changes", "expected"), TIMED)
def test_matmuls_are_timed_in_their_own_dtypes(name, changes, expected):
    flops = Counter()
    for op in (op for wave in step(make_scenario(name, changes)).ops for op in wave if isinstance(op, ComputeOp)):
        flops[op.purpose, op.format] += op.flops
    assert {dtype: x for (purpose, dtype), x in flops.items() if purpose == "forward"} == pytest.approx(expected)
    # The first layer's input needs no gradient.
    first = "float32" if name == "Partly" or (len(expected) == 1 and "float32" in expected) else [*expected][-1]
    backward = {dtype: 2 * x - LINEAR * (dtype == first) for dtype, x in expected.items()}
    assert {dtype: x for (purpose, dtype), x in flops.items() if purpose == "backward"} == pytest.approx(backward)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*CUDA is not available")
@pytest.mark.parametrize(("name", "changes", "expected"), TIMED[2:])
def test_plans_take_the_time_of_the_run(name, changes, expected, tmp_path):
    scenario = make_scenario(name, changes | {"mesh.shards": 2})
    seconds = simdist.run(scenario, tmp_path / "run", progress=False).summary["simulated_seconds"]
    shapes = {"name": "simdist._src.models.module_adapter.meta_module:ModuleShapes", "model": f"{FILE}:{name}"}
    for planned in (scenario, override(scenario, {"workload": shapes | {"inputs": f"{FILE}:make_inputs"}})):
        assert plan(planned).times[-1].simulated_seconds == pytest.approx(seconds)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["none", "ddp", "fsdp", "dataflow"])
def test_a_pass_in_two_equally_fast_dtypes_overlaps_as_one(policy):
    changes = {"overlap.policy": policy, "compute.peaks": {"bfloat16": 1e9, "float32": 1e9}, "network.latency": 0}
    changes |= {"mesh.shards" if policy == "fsdp" else "mesh.replicas": 2, "activation_checkpointing": "full"}
    whole, split = (plan(make_scenario(name, changes)).step_seconds for name in ("Plain", "Partly"))
    assert split == pytest.approx(whole)


def test_autocast_to_float16_scales_the_loss():
    assert step(make_scenario("Half")).report["loss_scale"] in (2.0**15, 2.0**16)
    assert "loss_scale" not in step(make_scenario("Autocast")).report


def test_attention_and_matmuls_are_divided_separately():
    traced = [DtypeFlops("", False, 3, 0), DtypeFlops("bfloat16", False, 1, 1), DtypeFlops("float32", True, 7, 7)]
    whole = PassPart("float8", 100.0, PassOperators(20.0, 10.0, operands=50.0))
    assert split_by_dtype(whole, traced) == [
        PassPart("float8", 80.0, PassOperators(operands=40.0), 0.8),
        PassPart("float32", 20.0, PassOperators(20.0, 10.0, operands=10.0), 0.2),
    ]
    parts = split_by_dtype(whole._replace(dtype="float16"), traced, backward=True)
    assert [(part.dtype, part.flops) for part in parts] == [("bfloat16", 80.0), ("float32", 20.0)]
