"""Settings that have no effect produce a one-line note or are rejected."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch

from simdist._src.frontend.commands.check_command import check_scenario
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError

USER = Path(__file__).parents[2] / "models" / "user_model.py"
MODULE = {
    "name": "module",
    **{key: f"{USER}:{name}" for key, name in (("loss", "cross_entropy"), ("dataset", "make_data"))},
    "model": f"{USER}:make_net",
    "batch": 2,
}
TEACHER = {"name": "teacher"}


def scenario(**changes: Any) -> Scenario:
    optimizer = {"name": "adamw", "lr": 0.01}
    return Scenario.from_dict({"steps": 2, "workload": TEACHER, "optimizer": optimizer, **changes})


def notes(**changes: Any) -> list[str]:
    chosen = scenario(**changes)
    return list(build_job(chosen, build_task(chosen)).notes)


def module(model: str, **changes: Any) -> dict[str, Any]:
    return {**MODULE, "model": f"{USER}:{model}", **changes}


@pytest.mark.slow
def test_ordinary_run_has_no_notes() -> None:
    assert notes() == []
    assert notes(workload=MODULE, optimizer={"name": "muon", "lr": 0.02, "mu": 0.9, "weight_decay": 0.1}) == []


def test_optimizer_without_matrices_gets_a_note() -> None:
    (line,) = notes(workload=module("make_wide_only"), optimizer={"name": "muon", "lr": 0.02})
    assert re.fullmatch(r"muon: .*matrix \(1 head, 1 vector\).* 2 .*auxiliary adamw", line)


DECAY = {"name": "adamw", "lr": 0.01, "weight_decay": 0.9}


@pytest.mark.parametrize(
    ("changes", "pattern"),
    [
        ({"workload": module("make_wide_only"), "optimizer": {"name": "muon", "lr": 0.02, "mu": 0.7}}, "optimizer.mu"),
        ({"workload": module("make_wide_only"), "optimizer": DECAY}, "optimizer.weight_decay: 0.9"),
        ({"optimizer": DECAY, "weight_decay_groups": {"*": 0.1}}, "optimizer.weight_decay: 0.9"),
        ({"workload": module("make_net", batch=90)}, "workload.batch: 90 .* 72"),
        ({"workload": module("make_net", batch=20), "accumulate": 2, "mesh": {"shards": 2}}, "batch: 20 .* 80 "),
        ({"workload": module("make_net"), "engine": {"name": "stacked", "chunk": 2}}, "engine.chunk: 2"),
    ],
)
def test_ineffective_settings_get_a_note(changes, pattern):
    assert sum(bool(re.search(pattern, line)) for line in notes(**changes)) == 1


def test_unmatched_weight_decay_group_is_rejected() -> None:
    with pytest.raises(InputError, match=r"weight_decay_groups: got 'head\*'"):
        notes(weight_decay_groups={"head*": 0.1})


def test_compression_without_tensors_gets_a_note() -> None:
    powersgd = {"name": "powersgd", "rank": 8}
    (line,) = notes(compression={"shards": powersgd})
    assert re.match(r"compression.shards: powersgd .*mesh.shards is 1", line)
    (line,) = notes(compression={"shards": powersgd}, mesh={"shards": 2})
    assert re.match(r"compression.shards: powersgd .*none .* 3 gradients", line)


def test_gradient_sync_without_replicas_gets_a_note() -> None:
    dion = {"name": "dion", "lr": 0.01, "rank": 2}
    once, owners = {"gradient_sync": "once"}, {"matrix_batches": "owners"}
    assert notes(mesh={"replicas": 2, **once}) == notes(mesh={"replicas": 2, **owners}, optimizer=dion) == []
    (line,) = notes(mesh=once)
    assert re.match(r"mesh.gradient_sync: once .*one replica", line)
    (line,) = notes(mesh={"replicas": 2, **once}, optimizer={"name": "onebit_adam", "lr": 0.01, "warmup_steps": 1})
    assert re.match(r"mesh.gradient_sync: once .*onebit_adam", line)
    (alone,) = notes(mesh=owners, optimizer=dion)
    assert re.match(r"mesh.matrix_batches: owners .*one worker", alone)
    apart = {"schedule": {"name": "diloco", "every": 1}, "optimizer": dion}
    assert notes(mesh={"replicas": 2, **owners}, **apart) == [alone]
    assert notes(mesh={"replicas": 2, "shards": 2, **owners}, **apart) == []
    (line,) = notes(mesh={"shards": 2, **owners})
    assert re.match(r"mesh.matrix_batches: owners .*adamw", line)
    for setting in (once, owners):
        with pytest.raises(InputError, match=r"mesh\.\w+: got .*schedule 'async_server'"):
            notes(mesh={"replicas": 3, **setting}, schedule={"name": "async_server"})


SGD, SIGNS = ({"name": name, "lr": 0.01, "momentum": 0.0} for name in ("sgd", "signum"))
ADAMW, SIGNUM = ({"name": name, "lr": 0.01} for name in ("adamw", "signum"))


@pytest.mark.parametrize(
    ("method", "optimizer", "expected"),
    [
        ({"name": "demo"}, SIGNS, None),
        ({"name": "demo"}, ADAMW, "demo .*{name: signum, momentum: 0.0}.*{name: adamw}"),
        ({"name": "demo"}, SIGNUM, "demo .*with {name: signum, momentum: 0.9}"),
        ({"name": "majority_vote"}, SGD, None),
        ({"name": "majority_vote"}, SIGNS, None),
        (
            {"name": "majority_vote"},
            SIGNUM,
            "majority_vote .*{name: sgd, momentum: 0.0}.*{name: signum",
        ),
        ({"name": "sparseloco"}, SGD, None),
        ({"name": "sparseloco"}, ADAMW, "published sparseloco .*{name: adamw}"),
        ({"name": "error_feedback"}, ADAMW, None),
        ({"name": "error_feedback", "momentum": 0.9}, ADAMW, "published error_feedback .*{name: adamw}"),
        ({"name": "ef21", "eta": 0.1}, SIGNUM, "published ef21 .*{name: signum"),
        ({"name": "error_feedback", "codec": "sparseloco"}, ADAMW, "codec of sparseloco.*{name: sparseloco}"),
    ],
)
def test_combination_that_differs_from_its_paper_gets_a_note(
    method: dict[str, Any], optimizer: dict[str, Any], expected: str | None
) -> None:
    found = notes(compression={"replicas": method}, optimizer=optimizer, mesh={"replicas": 2})
    assert len(found) == (expected is not None)
    assert expected is None or re.search(expected, found[0]), found
    # nothing is compressed there
    assert not any("published" in line for line in notes(compression={"replicas": method}, optimizer=optimizer))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "expected"),
    [
        ("int8", None),
        ("bf16", None),
        ("topk(fraction=1)", None),
        ("randk", "discarded; .*replicas: {name: error_feedback, codec: randk}"),
        ("topk(k=3, chunk=9)", 'discarded; .* codec: "topk'),
        ("sign", "sign .*discarded"),
        ("sparseloco", "discarded; .*replicas: {name: sparseloco}"),
        ("randk(rescale=True)", "noise .* codec: randk}"),
    ],
)
def test_biased_wire_codec_suggests_error_feedback(codec: str, expected: str | None) -> None:
    found = notes(wire={"grads": codec}, mesh={"replicas": 2})
    assert len(found) == (expected is not None)
    assert expected is None or re.search(expected, found[0]), found
    remembered = {"name": "error_feedback", "codec": "topk"}
    assert notes(wire={"grads": codec}, mesh={"replicas": 2}, compression={"replicas": remembered}) == []
    assert notes(wire={"grads": codec}) == []


@pytest.mark.parametrize(
    "changes",
    [
        {"compression": {"replicas": {"name": "error_feedback", "codec": "randk(rescale=True)"}}},
        {"compression": {"shards": {"name": "ef21", "codec": "randk(k=3, rescale=True)"}}},
        {"optimizer": {"name": "onebit_adam", "lr": 0.1, "warmup_steps": 1, "codec": "randk(rescale=True)"}},
        {"optimizer": {"name": "ef21_muon", "lr": 0.1, "codec": "randk(rescale=True)"}},
    ],
)
def test_error_feedback_warns_about_expansive_codecs(changes: dict[str, Any]) -> None:
    with pytest.warns(UserWarning, match=r"randk\(.*rescale=True\)"):
        scenario(**changes)


@pytest.mark.slow
def test_unused_and_frozen_parameters_get_a_note() -> None:
    (line,) = notes(workload=module("make_idle"))
    assert re.search(r"later\.\w+, later\.\w+, rare\.\w+ and 1 more.*not updated", line)
    (line,) = notes(workload=module("make_partly_frozen"))
    assert re.match(r"2 of 4 .*frozen \(54 of 75 ", line)


def test_warmup_longer_than_the_run_gets_a_note() -> None:
    (line,) = notes(lr_schedule={"warmup": 8})
    assert re.match(r"lr_schedule.warmup: 8 .* 2\b.* 0.25 of optimizer.lr", line)


def test_check_shows_every_parameter_with_its_role_rule_and_decay() -> None:
    groups = {"conv.*": 0.5}
    rule = {"name": "muon", "lr": 0.02, "weight_decay": 0.1}
    text = check_scenario(scenario(workload=MODULE, optimizer=rule, weight_decay_groups=groups))
    lines = text.partition("# workers:")[2].splitlines()
    table = [line.removeprefix("#   ").split() for line in lines if line.startswith("#   ")]
    assert table[0] == ["parameter", "shape", "role", "optimizer", "weight", "decay", "unit"]
    rows = {row[0]: row[1:] for row in table[1:]}
    assert rows["blocks.0.weight"] == ["12", "x", "12", "matrix", "muon", "0.1", "blocks.0"]
    assert rows["conv.weight"] == ["2", "x", "3", "embedding", "adamw", "0.5", "root"]
    assert rows["head.weight"] == ["3", "x", "12", "head", "adamw", "0", "root"]
    assert len(rows) == 9
    frozen = check_scenario(scenario(workload=module("make_partly_frozen")))
    assert "0.weight   6 x 8  matrix  frozen" in frozen
    assert re.search("# note: 2 of 4 .*frozen", frozen)
    assert Scenario.from_dict(scenario().to_dict()) == scenario()


@pytest.mark.slow
def test_compression_under_diloco_is_checked_against_the_outer_optimizer() -> None:
    """What they tell each other goes to the outer optimizer, and the inner one knows one replica."""
    dion, mesh = {"name": "dion", "lr": 0.01, "rank": 2}, {"replicas": 2, "shards": 2}
    sparse = {"optimizer": dion, "compression": {"replicas": {"name": "sparseloco"}}, "mesh": mesh}
    plain = {"name": "diloco", "every": 1, "outer": {"name": "sgd", "lr": 1.0}}
    assert notes(schedule=plain, clip_grad_norm=1.0, **sparse) == []
    (line,) = notes(schedule={"name": "diloco", "every": 1}, **sparse)
    assert "with {name: sgd, momentum: 0.9}" in line


def test_run_without_synchronization_gets_a_note() -> None:
    (line,) = notes(mesh={"replicas": 2}, schedule={"name": "diloco"})
    assert re.fullmatch(r"schedule: diloco .* 100 steps; got 2", line)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [None, "bfloat16"])
def test_output_dtype_applies_under_a_schedule_without_mixed_precision(dtype: str | None) -> None:
    chosen = scenario(workload=MODULE, schedule="async_server", mesh={"replicas": 3}, precision={"output_dtype": dtype})
    task = build_job(chosen, build_task(chosen)).task
    assert task.loss(task.initial(), task.batch(0, 1)).dtype == getattr(torch, dtype or "float32")


def test_contention_without_overlap_gets_a_note() -> None:
    (line,) = notes(compute={"contention": 0.5}, overlap="none")
    assert re.match(r"compute.contention: 0.5 .*overlap.policy .*none", line)
    assert notes(compute={"contention": 0.5}, overlap={"policy": "ddp"}, mesh={"replicas": 2}) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"mesh": {"shards": 16}}, False),
        ({"engine": {"name": "ray", "actors": 2, "block": "stacked"}}, False),
        ({"engine": {}}, False),
        ({"workload": MODULE | {"repeat": True}}, False),
        ({"workload": {"name": "byte_gpt"}}, False),
        ({"mesh": {"replicas": 32}, "schedule": "async_server"}, False),
    ],
)
def test_many_small_workers_on_actors_get_a_note_about_stacking(changes, expected):
    found = notes(**{"mesh": {"shards": 32}, "engine": {"name": "ray", "actors": 2}, **changes})
    assert any("batches them" in note for note in found) == expected


@pytest.mark.parametrize("offload", [False, True])
def test_offloading_under_sparta_gets_a_note(offload):
    found = notes(mesh={"replicas": 2}, schedule={"name": "sparta", "diloco": {"every": 2, "offload": offload}})
    assert any("schedule.diloco.offload" in line for line in found) == offload
