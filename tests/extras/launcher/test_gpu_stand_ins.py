"""A launched script sees the simulated GPU, its kernels cost what they would there, and fallbacks are named."""

import json
import re
from contextlib import nullcontext
from dataclasses import astuple, replace
from pathlib import Path
from typing import NamedTuple

import pytest

import simdist
from simdist._src.base.compute_types import PassOperators, add_operators, count_attended_keys
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.compute.device_specs import devices
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.extras.launcher.driver.caveats import assess_caveats, describe_caveats
from simdist._src.extras.launcher.driver.files import guard_files
from simdist._src.extras.launcher.driver.host_limit import count_eager_calls, describe_host_limit
from simdist._src.extras.launcher.host_process import run_on_local_host
from simdist._src.extras.launcher.nvidia_smi import answer_command
from simdist._src.extras.launcher.protocol import ScriptSpec, StepRecord
from simdist._src.frontend.commands.launch_command import describe_launch
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.steady_steps import SteadySteps

pytestmark = pytest.mark.usefixtures("warm_host")

SCRIPTS = Path(__file__).with_name("scripts")
#: Forward FLOPs of a block of 128 x 128 scores, for two heads of width 8. A sequence has 4 x 4 blocks.
BLOCK_FLOPS = 2 * 2 * 128**2 * (8 + 8)


class Case(NamedTuple):
    error: str | None
    ops: list[ComputeOp]


def run_cases(folder, mode):
    file = folder / "outcomes.json"
    options = {"shapes_only": mode == "shapes", "device": "l40s", "device_bytes": 48e9}
    spec = ScriptSpec(str(SCRIPTS / "gpu_kernels.py"), (str(file), mode), 1, **options)
    (folder / "run").mkdir()
    with guard_files(spec, folder / "run", []) if spec.shapes_only else nullcontext("") as scratch:
        *messages, outcome = run_on_local_host(replace(spec, scratch=scratch), None)
    assert outcome.error is None
    steps = [x for x in messages if isinstance(x, StepRecord)]
    structures = {step.structure: step.waves for step in steps if step.waves is not None}
    return {
        name: Case(error, [op for wave in structures[step.structure] for op in wave if isinstance(op, ComputeOp)])
        for (name, error), step in zip(json.loads(file.read_text()).items(), steps, strict=False)
    }


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return run_cases(tmp_path_factory.mktemp("data"), "data")


@pytest.fixture(scope="module")
def shapes(tmp_path_factory):
    return run_cases(tmp_path_factory.mktemp("shapes"), "shapes")


class TestKernels:
    @pytest.mark.slow
    def test_values_gradients_and_memory_are_right(self, data, shapes):
        errors = [x.error for name, x in (*data.items(), *shapes.items()) if x.error and name != "unsupported_option"]
        assert not errors, "\n".join(errors)

    @pytest.mark.slow
    def test_an_option_without_a_stand_in_is_rejected(self, data):
        assert "ProgramError: flash_attn_func: got attention_chunk" in data["unsupported_option"].error

    @pytest.mark.slow
    def test_shapes_only_records_the_same_work(self, data, shapes):
        def list_products(case):
            return [replace(op, operators=op.operators._replace(eager_bytes=0)) for op in case.ops if op.flops]

        for name, case in data.items():
            assert list_products(shapes[name]) == list_products(case), name
        for name in ("sdpa", "sdpa_dropout", "flash", "flash_varlen"):  # others copy in the layouts of their stand-ins
            assert shapes[name].ops == data[name].ops, name

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("name", "blocks", "passes"),
        [
            *((name, 10, 3.5) for name in ("sdpa", "sdpa_dropout", "sdpa_five_dims", "flash", "flash_qkvpacked")),
            *((name, 7, 3.5) for name in ("flex_window", "flash_window", "flash_varlen", "torch_varlen")),
            *((name, 16, 3.5) for name in ("sdpa_learned_bias", "flex_unmasked")),
            ("flex_blocks", 4, 3.5),
            ("sdpa_latent", 2 * 10, 3.5),
            ("sdpa_checkpointed", 2 * 10, 4.5),
            ("sdpa_inference", 2 * 16, 1),
        ],
    )
    def test_attention_costs_only_the_blocks_that_its_mask_keeps(self, data, name, blocks, passes):
        operators = add_operators(op.operators for op in data[name].ops)
        assert operators.attention_executed == pytest.approx(passes * blocks * BLOCK_FLOPS)
        assert operators.attention_flops == sum(op.flops for op in data[name].ops)

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("name", "tuned", "compiled"), [("flash", 0, 0), ("flash_window", 1, 0), ("flex_window", 0, 1)]
    )
    def test_both_passes_record_the_kind_of_attention(self, data, name, tuned, compiled):
        operators = add_operators(op.operators for op in data[name].ops)
        assert operators.tuned_attention == tuned * operators.attention_executed
        assert operators.compiled_attention == compiled * operators.attention_executed

    @pytest.mark.slow
    def test_only_the_compiled_part_of_a_model_counts_as_compiled(self, data):
        operators = add_operators(op.operators for op in data["partly_compiled"].ops)
        assert (operators.compiled_calls, operators.calls) == (3, 6)
        assert operators.compiled_activations == operators.activations == 3 * 4 * 16
        assert operators.eager_calls == 3

    @pytest.mark.slow
    def test_the_math_backend_stays_unfused(self, data):
        assert add_operators(op.operators for op in data["sdpa_math"].ops).attention_flops == 0

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("name", "format"),
        [
            *((name, "float32") for name in ("float32", "convolution_without_tf32")),
            *((name, "tf32") for name in ("convolution", "allow_tf32", "matmul_precision")),
            *((name, "bfloat16") for name in ("autocast", "float32_accumulator")),
        ],
    )
    def test_the_flags_of_the_script_select_the_rate(self, data, name, format):
        assert {op.format for op in data[name].ops if op.flops} == {format}

    @pytest.mark.slow
    @pytest.mark.parametrize("name", ["triton", "opaque_operator"])
    def test_a_skipped_kernel_moves_each_operand_once(self, shapes, name):
        skipped = [op for op in shapes[name].ops if op.what == "skipped"]
        assert [(op.flops, op.memory_bytes, op.kernels) for op in skipped] == [(0, 2 * 4 * 1024, 1)]


@pytest.fixture(scope="module")
def fallbacks(tmp_path_factory):
    out = tmp_path_factory.mktemp("fallbacks") / "run"
    return simdist.launch(SCRIPTS / "fallbacks.py", workers=1, out=out, settings={"launch.shapes_only": True})


class TestHeadline:
    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("kind", "sentence"),
        [
            ("float32", r"float32 matmuls take \d+% of the step"),
            ("unfused_attention", r"Unfused attention takes \d+% of the step and \d+% of the peak memory"),
            ("skipped_kernels", r"Skipped GPU kernels take \d+% of the step"),
            ("skipped_matmuls", "omits the FLOPs .* matrices"),
        ],
    )
    def test_each_kind_is_named_with_its_line(self, fallbacks, kind, sentence):
        line = (SCRIPTS / "fallbacks.py").read_text().partition(f"# {kind}")[0].count("\n") + 1
        headline = describe_launch(fallbacks.summary, LaunchSettings(**fallbacks.settings))
        assert re.search(rf"{sentence} \(fallbacks.py:{line}\)", headline)

    @pytest.mark.slow
    def test_the_shares_add_up_to_the_step(self, fallbacks):
        assert sum(entry["step_share"] for entry in fallbacks.summary["caveats"]) == pytest.approx(1, abs=0.03)

    @pytest.mark.slow
    def test_skipped_kernels_are_listed(self, fallbacks):
        assert any(note.endswith("copy_kernel, square_kernel") for note in fallbacks.summary["notes"])

    @pytest.mark.slow
    @pytest.mark.parametrize(("changes", "slowdown"), [({"compute.tf32": True}, 1), ({}, 10)])
    def test_float32_is_not_named_where_it_matters_little(self, fallbacks, changes, slowdown):
        summary = {**fallbacks.summary, "step_seconds": slowdown * fallbacks.summary["step_seconds"]}
        caveats = assess_caveats(summary, override(LaunchSettings(**fallbacks.settings), changes))
        assert "float32" not in "".join(describe_caveats({**summary, "caveats": caveats}))


def time_pass(operators, **settings):
    op = ComputeOp(operators.attention_flops, operators=operators)
    return ComputeSettings(device="h100", **settings).operator_model.estimate_seconds(op)


@pytest.mark.external
@pytest.mark.parametrize(("length", "microseconds"), [(2048, 368 + 1631), (4096, 1237 + 4643), (8192, 4817 + 15308)])
def test_flash_attention_3_takes_its_published_time(length, microseconds):
    """Causal forward and backward passes on an H100, from meta-pytorch/tritonbench#1267."""
    elements = 4 * 48 * length * 128
    flops = 3.5 * 4 * elements * count_attended_keys(length)
    operators = PassOperators(flops, flops, operands=12 * elements, tuned_attention=flops)
    assert time_pass(operators) == pytest.approx(microseconds / 1e6, rel=0.2)


@pytest.mark.parametrize("software", ["eager", "fused", "megatron"])
@pytest.mark.parametrize("operators", [PassOperators(1e12, 1e12), PassOperators(activations=1e9)])
def test_compilation_speeds_up_only_the_default_software(software, operators):
    ratio = time_pass(operators.mark_compiled(), software=software) / time_pass(operators, software=software)
    assert ratio < 1 if software == "fused" else ratio == 1


@pytest.mark.parametrize(
    ("compiled", "seconds", "scale", "is_named"),
    [(0, 0.1, None, True), (999, 0.1, None, False), (0, 1.0, None, False), (0, 0.1, 2.0, False)],
)
def test_the_host_is_named_if_it_could_not_issue_an_estimated_step(compiled, seconds, scale, is_named):
    log = EventLog(1)
    for step, calls in enumerate((5000, 1000, 5000), 1):
        op = ComputeOp(1.0, operators=PassOperators(calls=calls, compiled_calls=compiled))
        log.wave_indices[0].append(log.intern_wave((op,)))
        log.add_reports(0, [(step, {})])
    summary = {"step_seconds": seconds, "eager_calls_per_step": count_eager_calls(log, SteadySteps(2, 2))}
    sentences = describe_host_limit(summary, ComputeSettings(device="h100", scale=scale))
    assert ["1,000 uncompiled" in sentence for sentence in sentences] == [True] * is_named


def test_every_gpu_preset_has_the_properties_of_its_chip():
    # The compute capability, the multiprocessors, the most threads on each, and the threads of a warp.
    expected = {
        "b200": ((10, 0), 148, 2048, 32),
        "h200": ((9, 0), 132, 2048, 32),
        "h100": ((9, 0), 132, 2048, 32),
        "a100": ((8, 0), 108, 2048, 32),
        "mi300x": ((9, 4), 304, 2048, 64),
        "l40s": ((8, 9), 142, 1536, 32),
        "l4": ((8, 9), 58, 1536, 32),
        "a40": ((8, 6), 84, 1536, 32),
        "a6000": ((8, 6), 84, 1536, 32),
        "rtx5090": ((12, 0), 170, 1536, 32),
        "rtx4090": ((8, 9), 128, 1536, 32),
        "rtx3090": ((8, 6), 82, 1536, 32),
        "v100": ((7, 0), 80, 2048, 32),
    }
    chips = {name: devices.get(name).chip for name in devices.names() if devices.get(name).chip.name}
    assert {name: astuple(chip)[1:] for name, chip in chips.items()} == expected
    assert chips.keys() == {name for name in devices.names() if devices.get(name).kernels}


@pytest.mark.parametrize(
    ("command", "lines"),
    [
        ("-L -i 1", ["GPU 1: X (UUID: GPU-simdist-1)"]),
        ("--query-gpu=memory.used --format=csv,noheader,nounits", ["0", "0"]),
        ("--query-gpu=gpu_name,memory.total --format=csv --id=0", ["name, memory.total [MiB]", "X, 8 MiB"]),
        ("--query-compute-apps=pid --format=csv,noheader", []),
    ],
)
def test_nvidia_smi_answers_queries(monkeypatch, command, lines):
    monkeypatch.setenv("SIMDIST_GPUS", json.dumps({"name": "X", "count": 2, "memory.total": 8}))
    assert answer_command(command.split()) == lines
