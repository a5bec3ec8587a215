"""Compression by role and name: selection, equality with each method alone, closed-form bytes and bad input."""

from math import ceil

import pytest
import torch

from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.worker.codecs import Cast, codec_named
from simdist.aggregation import Compression, Grouped, PowerSGD
from simdist.errors import InputError
from simdist.program import MeshShape
from tests.runs.recipes import make_scenario
from tests.training.aggregation.harness import DDP, MESHES, feed, random_gradient


class HalfForEmbeddings(Cast):
    name = "half_for_embeddings"
    dtype = torch.float64

    def select_for(self, name, role):
        return codec_named("fp16") if (name, role) == ("embed", "embedding") else self


class RoleLabels(Compression):
    name: str = "role_labels"

    def init(self, link, x):
        return x

    async def mean(self, x, state, link):
        return await link.axis.mean(x, part=link.role), state


def review(settings):
    scenario = make_scenario(settings)
    return build_job(scenario, build_task(scenario)).notes


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_longest_pattern_wins_then_role_then_default_in_any_order(order):
    groups = {"*": "fp16", "hidden": "int8", "vectors": "int4", "co*": "bf16", "c*": "sign"}
    fed = feed(Grouped(groups=dict([*groups.items()][::order])), MeshShape(2, 1), random_gradient(), steps=1)
    expected = {"embed": "fp16", "wide": "int8", "gain": "int4", "conv": "bf16"}
    assert {op.tensor: op.codec for op in fed.collectives} == expected


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("mesh", MESHES, ids=str)
def test_each_group_equals_its_method_alone(mesh, engine):
    method = Grouped(groups={"matrix": PowerSGD(min_rate=0.5), "*": "error_feedback(codec=int4)", "gain": None})
    together = feed(method, mesh, random_gradient(), engine).means[-1]
    for name, key in {"wide": "matrix", "embed": "*", "gain": "gain"}.items():
        alone = feed(method.groups[key], mesh, random_gradient(), engine).means[-1]
        assert all(torch.equal(one[name], other[name]) for one, other in zip(together, alone, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [*MESHES, MeshShape(7, 1)], ids=str)
def test_codec_rounds_the_mean_and_sends_its_closed_form(mesh):
    fed = feed(Grouped(groups={"wide": "int16"}), mesh, random_gradient(), steps=1)
    torch.testing.assert_close(fed.means, feed(None, mesh, random_gradient(), steps=1).means, atol=3e-4, rtol=0)
    length = 54 // mesh.shards
    n = mesh.replicas
    expected = {1: [], 2: [2 * (2 * length + 4)]}.get(n, [n * (2 * ceil(length / n) + 4)] * 2)
    assert [op.payload_bytes for op in fed.collectives if (op.codec, op.axis) == ("int16", "replicas")] == expected


def test_custom_codecs_and_compressors_see_name_and_role():
    fed = feed(Grouped(groups={"*": HalfForEmbeddings(), "vector": RoleLabels}), DDP, random_gradient(), steps=1)
    expected = {("embed", "fp16"), ("wide", "half_for_embeddings"), ("conv:vector", "fp64")}
    assert expected <= {(op.tensor, op.codec) for op in fed.collectives}


def test_groups_survive_saving():
    groups = {"*": HalfForEmbeddings(), "vector": RoleLabels(), "blocks.0.*": None, "head": "powersgd(rank=2)"}
    scenario = make_scenario({"compression.replicas": Grouped(groups=groups)})
    assert Scenario.from_dict(scenario.to_dict()) == scenario


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("compression.replicas.groups.embeding", "int8", "compression.replicas.groups: got 'embeding'.*'embedding'"),
        ("compression.replicas.groups.head", "powersdg", "groups.head: got 'powersdg'.*'powersgd'"),
        ("compression.replicas.groups.head", "int8(bucket=0)", "groups.head.*bucket"),
        ("compression.replicas.groups.head", "krum", "groups.head: got 'krum'"),
        ("compression.shards.groups.embedding", "touched_rows", "compression.shards: got 'touched_rows'"),
        ("compression.replicas", "int8", "'int8' is a codec.*groups"),
        ("wire.factors", "error_feedback(codec=int4)", "wire.factors.*compressor.*optimizer.factor_codec"),
        ("wire.grads", "powersgd", "wire.grads.*compression.replicas"),
        ("workload", "gpt2-124m", "'gpt2-124m' is a model preset.*--model"),
    ],
)
def test_error_names_key_value_and_remedy(key, value, message):
    with pytest.raises(InputError, match=message):
        review({key: value})


@pytest.mark.parametrize(
    ("settings", "note"),
    [
        ({"compression.replicas.groups.matrix": "int8"}, "optimizer.factor_codec"),
        ({"compression.replicas.groups.head": "int8", "workload.tied": True}, "tied head"),
        ({"compression.replicas.groups.head": "topk"}, "error of topk is discarded"),
        ({"wire.grads": HalfForEmbeddings()}, "select_for is not called"),
        ({"optimizer.factor_feedback": False}, "factor_feedback: false has no effect"),
        ({"optimizer.factor_codec": "int4", "optimizer.rank": 16}, "int4 has no effect"),
        ({"optimizer.factor_codec": "int4", "schedule": {"name": "diloco", "every": 2}}, "int4 has no effect"),
        ({"mesh": {"shards": 2}}, "more than AdamW"),
        ({"mesh": {"shards": 2}, "optimizer": {"name": "dion", "lr": 0.1, "rank": 2}}, "more than AdamW"),
    ],
)
def test_setting_that_saves_nothing_has_one_note(settings, note):
    (found,) = review(settings)
    assert note in found
