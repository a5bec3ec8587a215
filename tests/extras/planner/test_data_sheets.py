"""Plans on consumer GPUs and on a user's data sheet, with a given MFU, and with a codec that has a constant table."""

from __future__ import annotations

import pytest
import torch

from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.clock.timing.compute.uncertainty import find_compute_range
from simdist._src.engines.dry_run import meta_random_mode
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.notes import list_plan_notes
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.site_specs import parse_cluster
from simdist._src.runs.sites import SiteLayout
from simdist.errors import InputError

SMALL = {"workload.depth": 2, "workload.vocabulary": 4096}
A40_SHEET = "peak_flops=149.7e12,peak_memory=696e9,memory=48GB"
CACHE = SimulatorCache()


def build(settings=(), cluster=None, model="llama3-320m"):
    layout = SiteLayout(link="1Gbit/s,1ms" if cluster and cluster[1:] else None, specs=parse_cluster(cluster))
    (scenario,) = build_plan_scenarios(model, SMALL | dict(settings), {}, layout).values()
    return scenario


@pytest.mark.parametrize("others", [[], ["2xh100"], ["2xv100"]])
def test_a_data_sheet_is_planned_like_the_preset_that_has_it(others):
    sheet, preset = (plan(build({}, [site, *others]), CACHE) for site in (f"2xmygpu,{A40_SHEET}", "2xa40"))
    assert sheet.step_seconds == pytest.approx(preset.step_seconds, rel=0.01)
    assert sheet.step_range == pytest.approx(preset.step_range, rel=0.01)
    assert sheet.memory.device == preset.memory.device


@pytest.mark.parametrize("site", ["2xmygpu,peak_flops=1e14", "2xa40,peak_flops=1e14,peak_memory=1e12", "2xmygpu"])
def test_a_data_sheet_needs_both_rates_and_its_own_name(site):
    with pytest.raises(InputError, match=r"peak_|mygpu"):
        parse_cluster([site])


def test_an_unknown_device_has_no_nvlink():
    scenario = build({"compute.device": "custom", "compute.peak_flops": 1e14})
    assert scenario.network.server_bandwidth == 192e9


def test_each_guess_widens_the_range():
    def measure_width(**settings):
        low, high = find_compute_range(ComputeSettings(**settings))
        return high / low

    assert measure_width(device="rtx5090") == pytest.approx(measure_width(device="rtx4090") * 1.25 / 0.8)
    custom = {"device": "custom", "peak_flops": 1e14}
    assert measure_width(**custom, mfu=0.4) < measure_width(device="h100") < measure_width(**custom)


@pytest.mark.slow
@pytest.mark.parametrize("software", [{}, {"compute.software": "eager"}])
def test_a_given_mfu_sets_the_time_at_every_value_and_no_memory(software):
    unset = plan(build(software), CACHE)
    plans = {mfu: plan(build({**software, "compute.mfu": mfu}), CACHE) for mfu in (0.2, 0.4)}
    assert plans[0.2].busy["backward"] == pytest.approx(2 * plans[0.4].busy["backward"])
    assert plans[0.4].memory.reserved() == unset.memory.reserved()
    saved = ComputeSettings.model_validate(plans[0.4].scenario.compute.model_dump())
    assert saved.operator_model is None
    assert override(plans[0.4].scenario, {"compute.software": "megatron"}).compute.operator_model is not None


def test_editing_only_the_mfu_of_a_saved_section_makes_it_apply():
    saved = ComputeSettings().model_dump()
    assert ComputeSettings.model_validate(saved).operator_model is not None
    assert ComputeSettings.model_validate({**saved, "mfu": 0.3}).operator_model is None


def test_a_v100_computes_in_float16():
    assert build({"compute.device": "v100"}).computes_in == "float16"
    assert build({"compute.device": "a100"}).computes_in == "bfloat16"


@pytest.mark.slow
@pytest.mark.parametrize("context", [1024, 32768])
def test_fused_software_is_faster_than_eager_at_every_context(context):
    settings = {"workload.context": context, "workload.batch": 32768 // context, "mesh.shards": 1}
    eager, fused = (plan(build({**settings, "compute.software": name}), CACHE) for name in ("eager", "fused"))
    assert fused.step_seconds < eager.step_seconds


@pytest.mark.slow
@pytest.mark.external
def test_the_range_holds_a_published_step_of_a_small_model_on_an_rtx_4090():
    """Qwen2.5-0.5B in IST-DASLab/llmq at b77d969164ac, benchmarks/1x4090/qwen-0.5b.yaml."""
    shape = {"width": 896, "depth": 24, "heads": 14, "kv_heads": 2, "hidden": 4864, "vocabulary": 151936, "tied": True}
    settings = {f"workload.{key}": value for key, value in {**shape, "context": 1024, "batch": 128}.items()}
    settings |= {"accumulate": 4, "activation_checkpointing": "full", "dtype": "bfloat16", "compute.loss_chunks": 64}
    estimate = plan(build(settings, ["1xrtx4090"], "llama3-8b"), CACHE)
    low, high = estimate.step_range
    assert low <= 17.37 <= high
    assert estimate.memory.fits()


def test_a_constant_table_meets_shapes_in_a_dry_run():
    table = torch.linspace(-1, 1, 16)
    values = torch.empty(5, 3, device="meta")
    with meta_random_mode():
        codes = (values[..., None] - table).abs().argmin(-1)
        decoded = table[codes]
        assert torch.bucketize(values, table).is_meta
        with pytest.raises(RuntimeError):
            table.copy_(torch.empty(16, device="meta"))
    assert decoded.is_meta
    assert decoded.shape == (5, 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "is_named"),
    [({"compute.device": "a6000"}, True), ({"compute.device": "a6000", "compute.mfu": 0.3}, False), ({}, False)],
)
def test_a_note_names_a_gpu_whose_kernel_rates_are_guessed(settings, is_named):
    small = {"workload.depth": 1, "workload.vocabulary": 512, "workload.context": 64, "mesh.shards": 1}
    (scenario,) = build_plan_scenarios("gpt2-124m", small | settings, {}).values()
    (notes,) = list_plan_notes([plan(scenario)])
    assert any(scenario.compute.device in note for note in notes) == is_named
