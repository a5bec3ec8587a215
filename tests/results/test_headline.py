"""The experiment description, conclusion and headline table, on runs with closed-form curves."""

import json

import pytest

from simdist.results.comparison import compare
from simdist.results.experiment import describe_experiment
from simdist.results.headline import format_headline_table, state_conclusion

RATES = (1e7, 1e9, 1e10)


def set_slow_bytes(folder, size):
    path = folder / "summary.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "bottleneck_bytes_per_step": size}))


def test_conclusion_names_the_leader_on_each_side_of_a_crossover(write_run, tmp_path):
    write_run("a", retimed=RATES)
    write_run("b", optimizer="dion", sent=1e5, flop_seconds=0.02, retimed=RATES)
    slow, fast = state_conclusion(compare([tmp_path])).split(". ")[0].split("; ")
    # equal curves; at 10 Mbit/s a step takes 0.81 s against 0.1 s
    assert slow.startswith("Dion") and "10 Mbit/s and 100 Mbit/s" in slow and "8.1×" in slow
    assert fast.startswith("AdamW") and "1 Gbit/s and 10 Gbit/s" in fast


def seeds(optimizer, rates):
    return [{"optimizer": optimizer, "rate": rate, "settings": {"seed": seed}} for seed, rate in enumerate(rates)]


@pytest.mark.parametrize(
    ("runs", "target", "expected"),
    [
        ([{}], None, "18 s at 100 Mbit/s"),
        ([{"retimed": RATES}], None, "162 s at 10 Mbit/s"),
        ([{"sent": 0}], None, "no bytes"),
        ([{"sent": 0, "flop_seconds": 0}], None, "no simulated time"),
        ([{"cut": 50, "status": "interrupted"}], None, "no target"),
        ([{"cut": 50, "status": "diverged"}], None, "diverged"),
        ([{}, {"optimizer": "muon"}], None, "AdamW and Muon tie"),
        ([{}, {"optimizer": "muon"}], 0.1, "No method"),
        ([{}, {"optimizer": "muon", "floor": 0.5}], 0.9, "Only Muon"),
        ([{}, {"optimizer": "muon", "bandwidth": 1e9}], None, "5× as fast as AdamW"),
        ([{"settings": {"label": "long name " * 20}, "retimed": RATES}], None, "long name"),
        (seeds("adamw", [0.02, 0.03]) + seeds("muon", [0.032, 0.021]), None, "not significantly ahead of AdamW"),
    ],
)
def test_any_input_gives_two_sentences_and_a_narrow_table(write_run, tmp_path, runs, target, expected):
    for at, options in enumerate(runs):
        write_run(f"run{at}", **options)
    comparison = compare([tmp_path], target)
    conclusion, table = state_conclusion(comparison), format_headline_table(comparison)
    assert expected in conclusion
    assert len(conclusion.split(". ")) == 2
    assert not {"nan", "inf"} & {*conclusion.split(), *table.split()}
    assert max(map(len, table.splitlines())) <= 100


def test_experiment_lists_the_values_that_vary(write_run, tmp_path):
    for rank in (4, 8):
        settings = {"optimizer.rank": rank, "workload.width": 96, "workload.corpus": "/data/books.txt"}
        write_run(f"rank{rank}", optimizer="dion", retimed=RATES, settings=settings)
    facts = describe_experiment(compare([tmp_path]))
    assert facts.pop("Network").startswith("star, 10 Mbit/s to 10 Gbit/s")
    assert facts == {
        "Model": "byte_gpt (width 96)",
        "Data": "books.txt, 200 steps, 1 seed",
        "Mesh": "2 replicas × 4 shards (HSDP)",
        "Rank": "4 or 8",
    }
