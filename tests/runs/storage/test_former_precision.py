"""Scenarios and sweeps that were stored before format 9 keep their precision."""

import pytest

from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.migration.changed_defaults import find_former_defaults
from simdist._src.runs.storage.migration.steps import upgrade_settings
from simdist._src.runs.sweep.runner import expand_sweep

BASE = Scenario.from_dict({"steps": 1, "workload": {"name": "teacher"}, "optimizer": {"name": "sgd", "lr": 0.1}})
UNCAST = {"output_dtype": "unchanged", "cast_forward_inputs": False}
MODULE = {"name": "module", "model": "torch.nn:Identity", "dataset": "builtins:list", "loss": None}
#: The overrides of a run of format 8, and the precision that it had besides.
FORMER = [
    ({}, {}),
    ({"precision.param_dtype": "bfloat16"}, {"reduce_dtype": "bfloat16", **UNCAST}),
    ({"precision": {"param_dtype": "float16"}}, {"reduce_dtype": "float16", "loss_scale": None, **UNCAST}),
    ({"precision.param_dtype": "bfloat16", "precision.reduce_dtype": None}, {"reduce_dtype": "bfloat16", **UNCAST}),
    ({"precision": {"param_dtype": "bfloat16", "reduce_dtype": "float32"}}, UNCAST),
    ({"precision.reduce_dtype": "float16"}, {"loss_scale": None}),
    ({"dtype": "bfloat16"}, {"output_dtype": "unchanged"}),
    ({"dtype": "bfloat16", "precision.output_dtype": "float32"}, {}),
    ({"workload": MODULE}, {"output_dtype": "unchanged", "loss_scale": None}),
]


def store(scenario):
    data = scenario.to_dict()
    data["precision"] = {key: x for key, x in data["precision"].items() if key.endswith(("_dtype", "matmul"))}
    return data


def expect(changes, former):
    return override(BASE, changes).precision.model_copy(update=former)


def list_points(**sweep):
    upgraded = upgrade_settings({"format_version": 8, **sweep})
    return [point.scenario.precision for point in expand_sweep(Sweep.model_validate(upgraded))]


@pytest.mark.parametrize(("changes", "former"), FORMER)
def test_a_run_and_its_repeated_command_keep_their_precision(changes, former):
    given = override(BASE, changes)
    stored = Scenario.from_dict({"format_version": 8, **store(given)})
    assert stored.precision == expect(changes, former)
    # A run that has not started yet may only have others to compare with.
    other, settings = (flatten_config(scenario.to_dict()) for scenario in (BASE, given))
    assert override(given, find_former_defaults(other, settings, 1e9, 8)).precision == stored.precision
    assert find_former_defaults(other, settings, 1e9, 9) == {}


@pytest.mark.parametrize(("changes", "former"), FORMER[:5])
def test_a_sweep_keeps_the_precision_of_its_base_or_fixed_keys(changes, former):
    grid = {"over": {"seed": [0]}}
    assert list_points(base=store(override(BASE, changes)), **grid) == [expect(changes, former)]
    assert list_points(base=store(BASE), fixed=changes, **grid) == [expect(changes, former)]


def test_each_method_keeps_its_own_precision():
    methods = {str(index): changes for index, (changes, _) in enumerate(FORMER)}
    assert list_points(base=store(BASE), methods=methods) == [expect(*case) for case in FORMER]


def test_a_grid_does_not_inherit_the_former_precision_of_its_base():
    base = store(override(BASE, {"precision.param_dtype": "bfloat16"}))
    assert list_points(base=base, over={"precision.param_dtype": [None]}) == [BASE.precision]
