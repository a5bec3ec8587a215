"""Methods are labeled by the settings that differ between them, including settings that only some have."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.page.html_report import _commands
from simdist._src.runs.storage.grouping import identify_runs, label_runs
from simdist.errors import InputError

ADAMW = {"name": "adamw", "lr": 0.01}
TOPK = {"name": "error_feedback", "codec": "topk(fraction=0.01)", "decay": 1.0}


def named(*scenarios: dict[str, Any], by: list[str] | None = None) -> list[str]:
    return [place.method for place in identify_runs([{"optimizer": ADAMW, **one} for one in scenarios], by)]


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ({"compression": {"replicas": None}}, {"compression": {"replicas": TOPK}}, "top-1 %"),
        ({}, {"compression": {"replicas": {"name": "powersgd", "rank": 4}}}, "PowerSGD rank 4"),
        ({}, {"compression": {"shards": {"name": "demo", "k": 4}}}, "DeMo over shards"),
        ({}, {"compression": {"replicas": {**TOPK, "codec": "/home/me/c.py:Mine(levels=3)"}}}, "Mine levels 3"),
        # numbers that travel as they are need no words
        ({"wire": {"grads": "fp32"}}, {"wire": {"grads": "bf16"}}, "bf16 gradients"),
        ({"wire": {"grads": None}}, {"wire": {"grads": "int8", "params": "fp32"}}, "int8 gradients"),
        ({"schedule": {"name": "every_step"}}, {"schedule": {"name": "diloco", "every": 30}}, "DiLoCo every 30 steps"),
        ({"clip_grad_norm": None}, {"clip_grad_norm": 1.0}, "clipped at 1"),
        ({}, {"optimizer": {"name": "rules.py:Mine", "lr": 0.1}}, "Mine"),
    ],
)
def test_a_method_is_called_by_what_the_other_has_not(
    one: dict[str, Any], other: dict[str, Any], expected: str
) -> None:
    assert named(one, other) == ["AdamW", expected]
    assert named(other, one) == [expected, "AdamW"]


@pytest.mark.parametrize(
    ("key", "values", "expected"),
    [
        ("steps", (10, 20), ["AdamW, 10 steps", "AdamW, 20 steps"]),
        ("mesh", ({"shards": 4}, {"shards": 8}), ["AdamW, 4 shards", "AdamW, 8 shards"]),
        ("network", ({"topology": "file"}, {"topology": "star", "latency": 1}), ["AdamW, file", "AdamW, star"]),
        ("network", ({"bandwidth": "1Gbit/s"}, {"bandwidth": 1e7}), ["AdamW, 1 Gbit/s", "AdamW, 10 Mbit/s"]),
    ],
)
def test_circumstances_are_said_last(key: str, values: tuple[Any, Any], expected: list[str]) -> None:
    assert named(*({key: value} for value in values)) == expected


def test_settings_count_among_equal_optimizers_only() -> None:
    dions = [{"optimizer": {"name": "dion", "lr": 0.1, "rank": rank, "scale": "none"}} for rank in (4, 8)]
    assert named({}, *dions) == ["AdamW", "Dion rank 4", "Dion rank 8"]
    assert named({}, dions[0]) == ["AdamW", "Dion"]
    both = {"optimizer": {"name": "muon"}, "compression": {"replicas": TOPK}}
    assert named({}, both) == ["AdamW", "Muon + top-1 %"]


@pytest.mark.parametrize(
    "other",
    [
        {"seed": 7},
        {"name": "another"},
        {"engine": {"name": "ray"}, "checkpoint": {"every": 5}, "diagnostics": {"every": 1}},
        {"optimizer": {**ADAMW, "lr": 1, "weight_decay": 0.1, "betas": [0.9, 0.99], "auxiliary": {"lr": 0.3}}},
        {"lr_schedule": {"warmup": 5}},
    ],
)
def test_seeds_tuned_numbers_and_how_runs_were_carried_out_make_no_method(other: dict[str, Any]) -> None:
    assert named({}, other) == ["AdamW"] * 2


def test_a_label_goes_before_all_words_and_hides_no_difference() -> None:
    sign = {"compression": {"replicas": {"name": "error_feedback", "codec": "sign"}}}
    assert named({"label": "base"}, {**sign, "label": "ours"}) == ["base", "ours"]
    assert named({"label": "ours"}, {**sign, "label": "ours"}, {}) == ["ours, AdamW", "ours, sign", "AdamW"]


def test_keys_of_ones_own_make_methods() -> None:
    runs = [{"optimizer": {"name": name, "lr": lr}, "label": name} for name in ("sgd", "muon") for lr in (1, 2)]
    assert named(*runs, by=["optimizer.lr"]) == ["lr 1", "lr 2"] * 2
    assert named(*runs, by=["label"]) == ["sgd", "sgd", "muon", "muon"]
    found = identify_runs(runs, ["optimizer.name"])
    assert [place.setting_label for place in found] == ["lr 1", "lr 2"] * 2
    with pytest.raises(InputError, match=r"got 'optimiser.name'.*Did you mean 'optimizer.name'"):
        identify_runs(runs, ["optimiser.name"])


def test_names_are_never_shared() -> None:
    """Not even where no word tells two methods apart."""
    assert len(set(named({"own": {"a": None, "b": False}}, {"own": {"b": "none"}}, {"own": {"b": ""}}))) == 3
    runs = [{"optimizer": ADAMW}] * 2
    assert label_runs(runs, ["a", "b"]) == ["AdamW (a)", "AdamW (b)"]


def test_the_learning_rate_of_another_optimizer_is_named_as_such() -> None:
    runs = [{"optimizer": {"name": "muon", "lr": 0.1, "auxiliary": {"lr": lr}}} for lr in (0.1, 0.2)]
    assert label_runs(runs, ["a", "b"]) == ["Muon, auxiliary lr 0.1", "Muon, auxiliary lr 0.2"]


def test_commands_of_a_report_hold_for_any_folder(write_run, tmp_path: Path) -> None:
    folder = write_run("it's; $(mine) `x`", retimed=(1e7,))
    for line in _commands(compare([folder]), tmp_path):
        assert shlex.split(line)[0] == "simdist"
    first = shlex.split(_commands(compare([folder]), tmp_path)[0])
    assert (tmp_path / first[2]).is_file()


def test_label_replaces_the_optimizer_name() -> None:
    scenarios = [{"label": "Mine", "optimizer": {"name": "dion", "rank": rank}} for rank in (4, 8)]
    assert named(*scenarios) == ["Mine, rank 4", "Mine, rank 8"]


@pytest.mark.parametrize(
    ("topology", "expected"),
    [
        ("star", "2ms one way (network.latency=1ms)"),
        ("ring", "3ms one way (network.latency=1ms)"),
        ("full-mesh", "1ms"),
    ],
)
def test_a_label_gives_the_latency_of_the_whole_route(topology, expected):
    mesh = {"replicas": 2, "shards": 3}
    scenarios = [{"label": "A", "mesh": mesh, "network": {"topology": topology, "latency": x}} for x in ("1ms", "5ms")]
    assert identify_runs(scenarios)[0].method == f"A, latency {expected}"
