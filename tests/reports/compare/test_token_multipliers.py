"""Token multipliers equal a hand calculation from the runs' losses, and bounds are marked as such."""

import math

import pytest

from simdist._src.reports.compare.budgets import get_study_file
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.compare.token_multipliers import choose_reference, measure_token_multipliers
from simdist._src.runs.storage.run_reader import Run
from simdist.errors import InputError


def loss(steps, rate):
    return 1 + 4 * math.exp(-rate * steps)


@pytest.fixture
def write_method(write_run):
    def write(label, rates, budgets=(100,), batch=1):
        for seed, rate in enumerate(rates):
            for steps in budgets:
                settings = {"label": label, "seed": seed, "workload.batch": batch}
                write_run(f"runs/{label}-{seed}-{steps}", optimizer=label, steps=steps, rate=rate, settings=settings)

    return write


def test_curves_count_the_global_batch_and_average_seeds_geometrically(write_method, tmp_path):
    write_method("adamw", [0.02, 0.02])
    write_method("muon", [0.04, 0.1], batch=3)
    measured = measure_token_multipliers(compare([tmp_path]))
    muon = measured["muon"]
    assert muon.by_seed == pytest.approx({0: 3 * 0.5, 1: 3 * 0.2})
    assert (muon.value, muon.source, muon.bound) == (pytest.approx(math.sqrt(0.9)), "curves", None)
    assert measured["adamw"].value == 1
    assert muon.kind != measured["adamw"].kind
    assert measured["adamw"].by_seed == pytest.approx({0: 1, 1: 1})


@pytest.mark.slow
def test_budgets_are_measured_at_the_highest_loss_of_budget_one(write_method, tmp_path):
    (tmp_path / "study.yaml").write_text("{budgets: [0.5, 1, 2], base: {steps: 100}}")
    rates = {"adamw": [0.019, 0.021], "lion": [0.012, 0.012], "muon": [0.1, 0.1], "sgd": [0.001, 0.012]}
    for label, own in rates.items():
        write_method(label, own, (50, 100, 200))
    comparison = compare([tmp_path])
    goal = loss(100, 0.019)
    assert choose_reference(comparison)[0].loss == pytest.approx(goal)
    between = 1 + (loss(100, 0.012) - goal) / (loss(100, 0.012) - loss(200, 0.012))
    faster = 1 - 0.5 * (goal - loss(100, 0.021)) / (loss(50, 0.021) - loss(100, 0.021))
    baseline = math.sqrt(faster)  # the slower seed takes exactly budget 1
    measured = measure_token_multipliers(comparison)
    assert {label: (one.value, one.bound, one.limit) for label, one in measured.items()} == {
        "adamw": (1, None, None),
        "lion": (pytest.approx(between / baseline), None, None),
        "muon": (pytest.approx(0.5 / baseline), "upper", pytest.approx(0.5 / baseline)),
        "sgd": (math.inf, "lower", pytest.approx(math.sqrt(2 * between) / baseline)),
    }
    assert {one.source for one in measured.values()} == {"budgets"}


@pytest.mark.parametrize(("finished", "rate"), [((50, 100, 200), 0.015), ((50, 100), 0.015), ((100, 200), 0.025)])
def test_a_copy_of_the_baseline_needs_as_many_tokens(write_method, tmp_path, finished, rate):
    (tmp_path / "study.yaml").write_text("{budgets: [0.5, 1, 2], base: {steps: 50}, methods: {adamw: {steps: 100}}}")
    for label in ("adamw", "lion"):
        write_method(label, [0.015, 0.025], finished)
    comparison = compare([tmp_path])
    copy = measure_token_multipliers(comparison)["lion"]
    assert (copy.value, copy.bound) == (pytest.approx(1), None)
    target, _ = choose_reference(comparison)
    assert target.loss == pytest.approx(loss(100, rate))
    assert ("moved" in target.rule) == (50 not in finished)


def test_a_method_that_diverges_early_needs_more_than_the_longest_run(write_method, write_run, tmp_path):
    write_method("adamw", [0.02])
    settings = {"label": "sgd", "seed": 0, "workload.batch": 1}
    write_run("runs/sgd", optimizer="sgd", steps=100, cut=10, status="diverged", settings=settings)
    diverged = measure_token_multipliers(compare([tmp_path], loss(50, 0.02)))["sgd"]
    assert (diverged.bound, diverged.limit) == ("lower", pytest.approx(2))


def test_a_target_takes_precedence_if_the_baseline_reaches_it(write_method, tmp_path):
    write_method("adamw", [0.02])
    write_method("sgd", [0.01])
    assert measure_token_multipliers(compare([tmp_path], loss(40, 0.02)))["sgd"].value == pytest.approx(2)
    with pytest.raises(InputError, match=r"--target.*1\.01"):
        measure_token_multipliers(compare([tmp_path], 1.01))


@pytest.mark.parametrize(
    ("methods", "stored", "given", "reported", "reference"),
    [
        ("{adamw: {}, muon: {}}", 2.5, None, 2.5, 2.5),
        ("{adamw: {}, muon: {}}", 2.5, 3.0, 3.0, 3.0),
        ("{adamw: {}}", 2.5, None, loss(100, 0.02), loss(100, 0.02)),
    ],
    ids=["kept", "overridden", "another study"],
)
def test_a_folder_keeps_the_target_of_its_study(write_method, tmp_path, methods, stored, given, reported, reference):
    (tmp_path / "study.yaml").write_text(f"{{methods: {methods}, target: {stored}}}")
    write_method("adamw", [0.02])
    write_method("muon", [0.04])
    comparison = compare([tmp_path], given)
    assert comparison.target.loss == pytest.approx(reported)
    assert choose_reference(comparison)[0].loss == pytest.approx(reference)


@pytest.mark.parametrize("target", [1.2, 4.9])
def test_no_other_loss_replaces_a_studys_target_outside_the_baselines_losses(write_method, tmp_path, target):
    (tmp_path / "study.yaml").write_text(f"{{methods: {{adamw: {{}}}}, target: {target}}}")
    write_method("adamw", [0.02])
    with pytest.raises(InputError, match=rf"loss {target}, set by the study; .* such as --target 1\.542$"):
        choose_reference(compare([tmp_path]))


@pytest.mark.parametrize(
    ("folder", "label", "is_sweep", "is_member"),
    [("runs", "A", True, True), ("runs", None, False, False), ("mine", "A", True, False)],
)
def test_a_study_file_beside_other_runs_is_not_theirs(tmp_path, folder, label, is_sweep, is_member):
    (tmp_path / folder).mkdir()
    (tmp_path / "study.yaml").touch()
    if is_sweep:
        (tmp_path / folder / "sweep.yaml").touch()
    run = Run(tmp_path / folder / "first", {"label": label}, {}, {})
    assert get_study_file(run).exists() == is_member
