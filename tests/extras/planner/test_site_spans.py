"""A study's layout across the slow links is the one that is planned at real size."""

import pytest

import simdist
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios, vary_scenario
from simdist._src.extras.planner.site_spans import carry_layout, measure_spans, read_spans
from simdist._src.extras.studies.real_size import carry_settings
from simdist._src.reports.compare.carried_over import CarriedOver, Layout, TrainingScale
from simdist._src.runs.batch_split import count_micro_batches
from simdist._src.runs.site_specs import parse_cluster
from simdist._src.runs.sites import SiteLayout

SMALL = {"workload.depth": 4, "workload.vocabulary": 512, "workload.context": 64}


def describe_study(replicas, stages, shards, site_size, placement="packed", **mesh):
    network = {"topology": "sites", "site_size": site_size, "placement": placement}
    return {"mesh": {"replicas": replicas, "stages": stages, "shards": shards, **mesh}, "network": network}


def build_cluster(sites, specs=(), **settings):
    layout = SiteLayout(sites, None if specs else 8, "1Gbit/s,30ms", parse_cluster(specs or None))
    [cluster] = layout.split_batches(build_plan_scenarios("gpt2-124m", SMALL | settings, {}, layout), {}).values()
    return cluster


@pytest.mark.parametrize(
    ("study", "sites", "sizes", "spans"),
    [
        ((8, 1, 1, 1), 2, (2, 1, 8), {"replicas": 2}),
        ((2, 1, 2, 2), 4, (4, 1, 8), {"replicas": 4}),
        ((4, 1, 1, 2), 2, (4, 1, 4), {"replicas": 2}),
        ((4, 1, 1, 2), 4, (4, 1, 8), {"replicas": 4}),
        ((6, 1, 1, 3), 2, (2, 1, 8), {"replicas": 2}),
        ((1, 1, 2, 1), 2, (1, 1, 16), {"shards": 2}),
        ((1, 1, 4, 2), 3, (1, 1, 24), {"shards": 3}),
        ((1, 2, 2, 2), 4, (1, 4, 8), {"stages": 4}),
        ((1, 4, 1, 2), 2, (1, 4, 4), {"stages": 2}),
        ((2, 2, 1, 2), 2, (2, 2, 4), {"replicas": 2}),
        ((2, 1, 2, 1), 4, (2, 1, 16), {"replicas": 2, "shards": 2}),
        ((2, 1, 2, 1), 8, (2, 1, 32), {"replicas": 2, "shards": 4}),
        ((2, 1, 2, 1), 2, (2, 1, 8), {"replicas": 2}),
        ((2, 2, 1, 1), 4, (2, 2, 8), {"replicas": 2, "stages": 2}),
        ((2, 1, 2, 2, "spread"), 2, (2, 1, 8), {"shards": 2}),
        ((2, 2, 1, 2, "spread"), 2, (2, 2, 4), {"stages": 2}),
        ((1, 1, 4, 4), 2, (2, 1, 8), {"replicas": 2}),
        ((1, 2, 1, 2), 2, (1, 2, 8), {"stages": 2}),
        ((1, 1, 1, 1), 2, (2, 1, 8), {"replicas": 2}),
    ],
)
def test_the_same_axes_cross_the_slow_links_at_the_same_batch(study, sites, sizes, spans):
    cluster = build_cluster(sites)
    planned = vary_scenario(cluster, carry_layout(describe_study(*study), cluster))
    assert (planned.mesh.replicas, planned.mesh.stages, planned.mesh.shards) == sizes
    assert measure_spans(planned) == spans
    assert count_micro_batches(planned) == count_micro_batches(cluster)


@pytest.mark.parametrize("study", [(1, 1, 2, 1), (2, 1, 2, 2, "spread")])
def test_shards_span_unequal_sites_in_the_order_of_their_gpus(study):
    cluster = build_cluster(None, ["8xh100", "4xa100"])
    planned = vary_scenario(cluster, carry_layout(describe_study(*study), cluster))
    assert (planned.mesh.shards, planned.network.placement) == (12, "packed")


@pytest.mark.parametrize(
    ("reshard", "planned", "sharding"),
    [(None, None, "gradients"), (False, False, "full"), (4, 8, "full"), (2, 4, "full"), (8, True, "full")],
)
def test_shards_that_span_sites_keep_how_they_communicate(reshard, planned, sharding):
    study = describe_study(1, 1, 8, 4, sharding=sharding, reshard_after_forward=reshard)
    changes = carry_layout(study | {"accumulate_sync": "every"}, build_cluster(4))
    keys = ("mesh.sharding", "mesh.reshard_after_forward", "accumulate_sync")
    assert [changes[key] for key in keys] == [sharding, planned, "every"]
    assert "mesh.sharding" not in carry_layout(study, build_cluster(4), ["mesh.sharding"])


def test_a_mesh_that_the_user_has_set_stays():
    assert carry_layout(describe_study(1, 1, 2, 1), build_cluster(2), ["mesh.replicas"]) == {}
    sharded = build_cluster(2, **{"mesh.replicas": 1})
    changes = carry_layout(describe_study(1, 1, 2, 1, sharding="optimizer"), sharded, ["mesh.replicas"])
    assert (changes["mesh.sharding"], "mesh.shards" in changes) == ("optimizer", False)


def test_a_network_of_the_users_code_is_not_loaded():
    study = {"mesh": {"shards": 2}, "network": {"topology": "/no/such/file.py:Mine"}}
    assert read_spans(study) is None
    assert carry_layout(study, build_cluster(2))["mesh.shards"] == 16


@pytest.mark.parametrize(("codec", "dtype"), [("int8", "bfloat16"), ("fp32", "float32"), (None, "bfloat16")])
def test_quantized_parameters_keep_the_clusters_mixed_precision(codec, dtype):
    cluster = build_cluster(2)
    assert vary_scenario(cluster, carry_settings({"wire": {"params": codec}}, cluster, 1)).computes_in == dtype


@pytest.mark.parametrize(
    ("studied", "planned", "words", "changes"),
    [
        ({"replicas": 2}, {"replicas": 4}, "", 0),
        ({}, {"replicas": 2}, "", 0),
        ({"shards": 2}, {"shards": 2}, "as in the study", 1),
        ({"replicas": 2, "shards": 3}, {"replicas": 2}, "--sites 6", 0),
    ],
)
def test_a_layout_other_than_replicas_is_stated(studied, planned, words, changes):
    scale = TrainingScale(100, 10, 10, 10, 2, None)
    carried = CarriedOver(scale, scale, False, Layout({"shards": 2}, studied), Layout({"shards": 16}, planned))
    assert words in carried.describe_layout()
    assert bool(words) == bool(carried.describe_layout())
    assert carried.describe_changes() == ["mesh.shards is 16, but was 2"] * changes


@pytest.mark.slow
def test_compressed_shards_keep_their_saving_at_real_size(tmp_path):
    base = describe_study(1, 1, 2, 1) | {
        "steps": 8,
        "workload": {"name": "byte_gpt", "width": 32, "depth": 1, "heads": 2, "context": 16, "validation_batches": 1},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "wire": {"params": "bf16", "grads": "bf16"},
        "evaluation": {"every": 2},
    }
    small = {"compression.shards": {"name": "error_feedback", "codec": "int4(bucket=64)"}, "wire.params": "int8"}
    methods = {"Dense": {}, "Small": small, "ZeRO-1": {"mesh.sharding": "optimizer"}}
    runs = simdist.sweep(simdist.Scenario.from_dict(base), methods=methods, out=tmp_path, progress=False)
    comparison = runs.at_size("gpt2-124m", SMALL, sites=2, gpus_per_site=2)
    studied = [run.summary["bottleneck_bytes_per_step"] for run in runs]
    planned = [comparison.choices[label].slow_link_bytes for label in methods]
    assert [one / planned[0] for one in planned] == pytest.approx([one / studied[0] for one in studied], rel=0.2)
    assert planned[1] < planned[0] / 2 < planned[2] < planned[0]
    assert comparison.setup["GPUs"].startswith("1 replicas x")
    assert [one.plan_layout.spans for one in comparison.carried_over.values()] == [{"shards": 2}] * 3
