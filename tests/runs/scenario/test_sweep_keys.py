"""``--set`` and ``--over`` apply to each sweep point together, and may not set the same key."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.runs.scenario import Sweep
from simdist._src.runs.scenario.loading import load, load_scenario, load_sweep
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.sweep.runner import expand_sweep
from simdist.errors import InputError
from tests.runs.scenario.test_bad_input import Call, expect
from tests.runs.scenario.test_bad_input import call as call
from tests.runs.scenario.test_bad_input import scenario as scenario

TOGETHER = {
    "a choice, and what it cannot be without": (["optimizer.name=sgd"], ["optimizer.lr=0.1,0.2"]),
    "the other way round": (["optimizer.lr=0.1"], ["optimizer.name=sgd,adamw"]),
    "in another section": (["steps=7", "compute.device=custom"], ["compute.peak_flops=1e12,1e13"]),
}


@pytest.mark.slow
@pytest.mark.parametrize(("fixed", "over"), TOGETHER.values(), ids=list(TOGETHER))
def test_fixed_and_varied_keys_are_put_in_together(
    scenario: str, tmp_path: Path, fixed: list[str], over: list[str]
) -> None:
    sweep = load_sweep(scenario, fixed, over)
    found = [point.scenario for point in expand_sweep(sweep)]
    assert len(found) == 2
    for one in found:
        assert one.optimizer.lr in (0.1, 0.2) or one.steps == 7
    (tmp_path / "sweep.yaml").write_text(sweep.to_yaml())
    again = load(str(tmp_path / "sweep.yaml"))
    assert isinstance(again, Sweep)
    assert [point.scenario for point in expand_sweep(again)] == found


def test_plans_take_them_together_too() -> None:
    plans = build_plan_scenarios("gpt2-124m", {"optimizer.name": "sgd"}, {"optimizer.lr": [0.1, 0.2]})
    assert [(one.optimizer.name, one.optimizer.lr) for one in plans.values()] == [("sgd", 0.1), ("sgd", 0.2)]


TWICE = [
    ("optimizer.lr=0.1", "optimizer.lr=0.1,0.2"),
    ("optimizer=sgd", "optimizer.name=sgd,adamw"),
    ("optimizer.name=sgd", "optimizer=sgd,adamw"),
    ("optimizer={name: sgd, lr: 0.1}", "optimizer.lr=0.1,0.2"),
    ("optimizer.lr=0.1", "optimizer={name: sgd, lr: 1},{name: sgd, lr: 2}"),
    ("compute.stragglers.name=lognormal", "compute.stragglers=lognormal,occasional"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("fixed", "over"), TWICE)
@pytest.mark.parametrize("command", ["sweep", "plan"])
def test_a_key_that_is_fixed_and_varied_is_refused(
    call: Call, scenario: str, command: str, fixed: str, over: str
) -> None:
    answer = call(command, scenario, f"--set={fixed}", f"--over={over}")
    expect(answer, f"--set {fixed.partition('=')[0]}", f"--over {over.partition('=')[0]}")


@pytest.mark.slow
def test_a_key_that_a_sweep_varies_is_not_fixed_in_silence(scenario: str, tmp_path: Path) -> None:
    (tmp_path / "sweep.yaml").write_text(load_sweep(scenario, [], ["optimizer.lr=0.1,0.2"]).to_yaml())
    with pytest.raises(InputError, match=r"--set optimizer\.lr and --over optimizer\.lr"):
        load(str(tmp_path / "sweep.yaml"), ["optimizer.lr=0.3"])
    replaced = load_sweep(str(tmp_path / "sweep.yaml"), [], ["optimizer.lr=0.3"])
    assert replaced.over == {"optimizer.lr": [0.3]}


METHODS = {
    "AdamW": {"optimizer": {"name": "adamw", "lr": 0.1}},
    "top-1 %": {
        "optimizer.name": "sgd",
        "compression.replicas": {"name": "error_feedback", "codec": "topk(fraction=0.01)"},
    },
}


@pytest.mark.slow
def test_methods_are_combined_with_what_is_varied(scenario: str, tmp_path: Path) -> None:
    """A key inside of a section that a method gives may be varied, or fixed, for all of them."""
    base = load_scenario(scenario, ["mesh.replicas=2"])
    sweep = Sweep(base=base, methods=METHODS, over={"optimizer.lr": [0.1, 0.2]}, fixed={"optimizer.weight_decay": 0.5})
    found = expand_sweep(sweep)
    assert [point.name for point in found] == ["AdamW,lr=0.1", "AdamW,lr=0.2", "top-1,lr=0.1", "top-1,lr=0.2"]
    assert [(one.scenario.label, one.scenario.optimizer.name, one.scenario.optimizer.lr) for one in found] == [
        ("AdamW", "adamw", 0.1),
        ("AdamW", "adamw", 0.2),
        ("top-1 %", "sgd", 0.1),
        ("top-1 %", "sgd", 0.2),
    ]
    assert {one.scenario.optimizer.weight_decay for one in found} == {0.5}
    assert [one.scenario.compression.replicas is None for one in found] == [True, True, False, False]
    (tmp_path / "sweep.yaml").write_text(sweep.to_yaml())
    again = load_sweep(str(tmp_path / "sweep.yaml"), ["steps=7"], ["seed=0,1"])
    assert len(expand_sweep(again)) == 8
    fewer = Sweep(base=base, methods={"top-1 %": METHODS["top-1 %"]}, over={"optimizer.lr": [0.2]})
    assert expand_sweep(fewer)[0].name == "top-1,lr=0.2", "a point's name is its own"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"over": {"optimizer": ["sgd", "muon"]}}, "--over optimizer and optimizer .*'AdamW'"),
        ({"fixed": {"optimizer.name": "sgd"}}, "--set optimizer.name and optimizer .*'AdamW'"),
        ({"over": {"label": ["x"]}}, "--over label and label .*'AdamW'"),
        ({"methods": {"a": {"label": "b"}}}, "methods.a: got .*'label'"),
        ({"methods": {"%": {}}}, "methods.%: got '%'"),
        ({"methods": {"top 1": {}, "top-1": {}}}, "top-1 twice"),
        ({"methods": {"a": {"optimizer.lrr": 1}}}, "point a: optimizer.lrr: .*unknown key"),
    ],
)
def test_methods_that_are_not_clear_are_refused(scenario: str, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(InputError, match=message):
        expand_sweep(validate_settings(Sweep, {"base": load_scenario(scenario), "methods": METHODS, **changes}))


def test_a_key_names_a_place_in_a_list(scenario: str) -> None:
    adamw = ["optimizer.name=adamw", "optimizer.lr=0.1"]
    found = expand_sweep(load_sweep(scenario, adamw, ["optimizer.betas.0=0.5,0.7"]))
    assert [(one.name, one.scenario.to_dict()["optimizer"]["betas"]) for one in found] == [
        (f"betas.0={first}", [first, 0.95]) for first in (0.5, 0.7)
    ]
    with pytest.raises(InputError, match=r"betas.2: .*range .*\[0.9, 0.95\]"):
        load_scenario(scenario, [*adamw, "optimizer.betas.2=0.5"])


def test_a_function_in_a_method_is_saved_by_its_import_path(scenario: str) -> None:
    base = load_scenario(scenario)
    assert "sweep.runner:expand_sweep" in Sweep(base=base, methods={"a": {"workload.model": expand_sweep}}).to_yaml()
    with pytest.raises(InputError, match="lambda"):
        Sweep(base=base, methods={"a": {"workload.model": lambda: None}}).to_yaml()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fixed", "given"),
    [
        ({"optimizer.lr": 0.01}, "optimizer.lr=0.1"),
        ({"optimizer": {"name": "sgd", "lr": 0.01}}, "optimizer.lr=0.1"),
        ({"optimizer.lr": 0.01}, "optimizer={name: sgd, lr: 0.1}"),
    ],
)
def test_set_replaces_a_fixed_value_and_keeps_the_others(scenario: str, fixed: dict[str, Any], given: str) -> None:
    sweep = Sweep(base=load_scenario(scenario), fixed={**fixed, "optimizer.weight_decay": 0.5}, over={"seed": [0, 1]})
    Path(scenario).write_text(sweep.to_yaml())
    found = [point.scenario.to_dict()["optimizer"] for point in expand_sweep(load_sweep(scenario, [given], []))]
    assert [(one["lr"], one["weight_decay"]) for one in found] == [(0.1, 0.5)] * 2


@pytest.mark.parametrize(
    "settings",
    [
        "software: eager, mfu: 0.4",
        "attention_kernel: flash1, tf32: true, contention: 0, loss_chunks: 4, fused_optimizer: true",
    ],
)
def test_swept_devices_keep_the_software_settings(scenario: str, settings: str) -> None:
    Path(scenario).write_text(load_scenario(scenario, [f"compute={{{settings}}}"]).to_yaml())
    h100, a100 = expand_sweep(load_sweep(scenario, [], ["compute.device=h100,a100"]))
    assert dict(a100.scenario.compute) == {**dict(h100.scenario.compute), "device": "a100"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "is_kept"),
    [
        (["compute.device=cpu-core"], False),
        (["compute.device=a100", "compute.tf32=false"], False),
        (["compute.device=a100", "compute={mbu: 0.5}"], False),
        (["compute.device=custom", "compute.peak_flops=1e12"], False),
        (["compute.device=custom", "compute.peak_flops=1e12", "compute.peaks.tf32=1e11"], True),
    ],
)
def test_tf32_is_kept_if_supported_and_not_replaced(scenario: str, changes: list[str], is_kept: bool) -> None:
    Path(scenario).write_text(load_scenario(scenario, ["compute={tf32: true}"]).to_yaml())
    assert load_scenario(scenario, changes).compute.tf32 == is_kept
