"""DiPaCo, against a plain loop and DiLoCo."""

import math

import pytest
import torch
from safetensors.torch import load_file

from simdist._src.runs.builders import build_task
from simdist.errors import InputError
from tests.engines.events import trained
from tests.training.schedules.subgroup_runs import (
    MODEL_BYTES,
    PlainReplica,
    assert_close,
    build,
    count_bytes,
    run,
    scenario,
)

DIPACO = {"name": "dipaco", "every": 2}
#: The replicas that share each copy of a parameter, with two levels of two experts on four replicas.
SHARERS = {"bias": [[0, 1, 2, 3]], "matrices.0": [[0, 1], [2, 3]], "matrices.1": [[0, 2], [1, 3]]}
SIZES = (1, 2, 3, 6)


def train_by_hand(chosen):
    settings, task = chosen.schedule, build_task(chosen)
    models = [PlainReplica(chosen, task, r, task.initial()) for r in range(4)]
    modules = [(name, group, task.initial()[name].clone()) for name, groups in SHARERS.items() for group in groups]
    outer = torch.optim.SGD([x for *_, x in modules], lr=0.7, momentum=0.9, nesterov=True)
    sizes = SIZES if settings.weighting == "data" else (1, 1, 1, 1)
    for step in range(1, chosen.steps + 1):
        for model in models:
            model.train(step)
        if step % 2 == 0:
            for name, group, x in modules:
                total = sum(sizes[r] for r in group) if settings.normalize else sum(sizes)
                x.grad = sum(sizes[r] / total * (x - models[r].params[name].detach()) for r in group)
                x.grad *= math.sqrt(len(group)) if settings.rescale else 1
            outer.step()
            for r, model in enumerate(models):
                model.load({name: x for name, group, x in modules if r in group})
    paths = [{name: x.detach() for name, x in model.params.items()} for model in models]
    return paths, [torch.stack([task.loss(path, batch) for batch in task.validation]).mean().item() for path in paths]


@pytest.mark.parametrize(
    ("switches", "shards"),
    [({}, 1), ({"normalize": False}, 2), ({"rescale": False, "weighting": "uniform"}, 1)],
)
@pytest.mark.slow
def test_all_paths_match_a_plain_loop_and_are_saved(switches, shards, tmp_path, monkeypatch):
    monkeypatch.setattr("simdist._src.models.workload.Task.shard_sizes", lambda self, count: SIZES)
    chosen = scenario(DIPACO | switches, shards=shards, steps=4)
    finished = run(chosen, tmp_path / "run")
    paths, losses = train_by_hand(chosen)
    for file, path in zip(("model", "path1", "path2", "path3"), paths, strict=True):
        assert_close(load_file(tmp_path / "run" / "model" / f"{file}.safetensors"), path)
    assert_close(finished.parameters, paths[0])
    last = finished.steps.iloc[-1]
    assert [last[f"val_loss_path{p}"] for p in range(4)] == pytest.approx(losses, abs=1e-11)
    assert last.val_loss == pytest.approx(sum(losses) / 4, abs=1e-11)
    sent = sum(2 * (len(group) - 1) * 8 * paths[0][name].numel() for name in SHARERS for group in SHARERS[name])
    assert count_bytes(finished, "outer_sync") == {2: sent, 4: sent}


@pytest.mark.slow
def test_one_path_is_diloco():
    diloco = {"name": "diloco", "every": 2, "membership": []}
    assert_close(*(trained(scenario(x, 3, steps=5)).params for x in (DIPACO | {"experts": [1, 1]}, diloco)))


@pytest.mark.parametrize(("replicas", "sent"), [(2, {}), pytest.param(4, {2: 4 * MODEL_BYTES}, marks=pytest.mark.slow)])
def test_disjoint_paths_exchange_nothing(replicas, sent, tmp_path):
    chosen = scenario(DIPACO | {"experts": [2], "root": "private"}, replicas, steps=2)
    assert count_bytes(run(chosen, tmp_path / "run"), "outer_sync") == sent


@pytest.mark.parametrize("experts", [[2, 3], [1, 1, 1, 2]])
def test_more_paths_than_replicas_or_levels_than_parameters_are_rejected(experts):
    with pytest.raises(InputError, match=r"schedule\.experts"):
        build(scenario(DIPACO | {"experts": experts}))
