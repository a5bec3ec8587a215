"""A report at real size shows what changed since the study, and calls no changed method the winner."""

from dataclasses import replace

import pytest

import simdist
from simdist._src.reports.compare.carried_over import CarriedOver, TrainingScale, measure_compression
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.page.real_size_report import list_real_size_tables
from tests.reports.compare.test_real_size import BASELINE, build, list_fastest

SMALL = {"workload.depth": 1, "workload.vocabulary": 512, "workload.context": 256}
TOKENS = 1e9


@pytest.fixture(scope="module")
def comparison(tmp_path_factory):
    base = {
        "steps": 8,
        "workload": {"name": "teacher", "rows": 6, "columns": 6, "batch": 4},
        "mesh": {"replicas": 3},
        "optimizer": {"name": "adamw", "lr": 0.03},
        "evaluation": {"every": 2},
    }
    methods = {
        "fp32": {},
        "bf16": {"wire.grads": "bf16", "steps": 10},
        "Local": {"schedule": {"name": "local_sgd", "every": 2}, "steps": 16},
        "Muon": {"optimizer": {"name": "muon", "lr": 0.001}},
    }
    out = tmp_path_factory.mktemp("carried") / "runs"
    runs = simdist.sweep(simdist.Scenario.from_dict(base), methods=methods, out=out, progress=False)
    return runs.at_size("gpt2-124m", SMALL, sites=2, gpus_per_site=1, tokens=TOKENS)


def test_ratios_come_from_both_ledgers_and_only_a_compared_dtype_is_kept(comparison):
    ratios = {label: (one.study.compression, one.plan.compression) for label, one in comparison.carried_over.items()}
    expected = {"fp32": (0.5, 0.5), "bf16": (1, 1), "Local": (1, 2), "Muon": (0.5, 1)}
    assert ratios == {label: pytest.approx(pair) for label, pair in expected.items()}
    assert [*comparison.changed_methods] == ["Local"]


def test_the_table_has_the_steps_and_rounds_to_the_loss(comparison):
    rows = {(row["method"], row["source"]): row for row in list_real_size_tables(comparison)[1].records()}
    multipliers = {"study": comparison.multipliers["Local"].value, "plan": comparison.expected["Local"].value}
    for source, batch, steps, replicas in (("study", 12, 8, 3), ("plan", 512, TOKENS / 512, 2)):
        multiplier = multipliers[source]
        row = rows["Local", source]
        expected = [batch, multiplier * steps, multiplier * steps / 2, replicas]
        assert [row[key] for key in ("batch", "steps", "rounds", "replicas")] == pytest.approx(expected)
        assert comparison.to_dict()["carried_over"]["Local"][source].items() <= row.items()
    assert comparison.carried_over["Muon"].plan.steps is None


def test_four_times_the_batch_takes_a_quarter_of_the_time_on_a_slow_link(comparison):
    larger = comparison.larger_batch
    assert {one.global_batch for one in larger.choices.values()} == {4 * 512}
    assert larger.time_curves["bf16"][1e7] == pytest.approx(comparison.time_curves["bf16"][1e7] / 4, rel=0.01)
    assert all(batch in comparison.conclusion for batch in ("512 tokens", "2.05k tokens"))
    assert comparison.to_dict()["larger_batch"]["plans"]["bf16"]["global_batch"] == 2048
    assert comparison.caption == "2 × h100 at 2 sites, 30ms apart"


def test_only_bytes_between_replicas_count():
    sent = {("outer", "replicas"): 3, ("gossip", ""): 2, ("grad_reduce", "shards"): 99, ("optimizer", "replicas"): 7}
    assert measure_compression(sent, 100, replicas=3, workers=8, skipped=["optimizer"]) == 800 / 40
    assert measure_compression(sent, 100, replicas=1, workers=8) is None


@pytest.mark.parametrize(
    ("measured", "planned", "replicas", "is_exact", "wins"),
    [
        (4, 12, 2, False, True),
        (4, 13, 2, True, False),
        (0.25, 2, 2, False, True),
        (None, 13, 2, False, True),
        (4, 4, 8, False, False),
        (4, 4, 8, True, True),
    ],
)
def test_other_replicas_or_more_compression_prevent_a_winner(measured, planned, replicas, is_exact, wins):
    study = TrainingScale(100, 10, 10, 10, 2, measured)
    carried = CarriedOver(study, study._replace(replicas=replicas, compression=planned), is_exact)
    plain = build({"A": (9, 0), "B": (1, 0)}, {"A": BASELINE, "B": TokenMultiplier(1.0)})
    comparison = replace(plain, carried_over={"B": carried})
    assert list_fastest(comparison) == [("B" if wins else "A",)]
    assert all(change in comparison.conclusion.splitlines()[1] for change in carried.describe_changes())
