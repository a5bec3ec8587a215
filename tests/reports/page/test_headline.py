"""The experiment description, conclusion and headline table, on runs with closed-form curves."""

import json
import re

import pytest

from simdist._src.frontend.commands import report_command
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.page.experiment_summary import describe_experiment
from simdist._src.reports.page.headline import _format_ranges, format_headline_table, state_conclusion
from simdist._src.reports.page.html_report import build_report_data
from simdist._src.reports.summary_tables.baseline import baseline_table
from simdist._src.reports.summary_tables.comparison import winners_table
from simdist._src.reports.summary_tables.latex_summary import paper_table
from simdist._src.reports.summary_tables.utilization import UtilizationTable

RATES = (1e7, 1e9, 1e10)


def set_slow_bytes(folder, size):
    path = folder / "summary.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "bottleneck_bytes_per_step": size}))


def seeds(optimizer, rates):
    return [{"optimizer": optimizer, "rate": rate, "settings": {"seed": seed}} for seed, rate in enumerate(rates)]


@pytest.mark.parametrize(
    ("runs", "target", "expected"),
    [
        ([{"optimizer": name} for name in "abcdefghijk"], None, "All methods tie"),
        ([{}], None, "18 s at 100 Mbit/s"),
        ([{"retimed": RATES}], None, "162 s at 10 Mbit/s"),
        ([{"sent": 0}], None, "no bytes"),
        ([{"sent": 0, "flop_seconds": 0}], None, "no simulated time"),
        ([{"cut": 50, "status": "interrupted"}], None, "no target"),
        ([{"cut": 50, "status": "diverged"}], None, "diverged"),
        ([{}, {"optimizer": "muon"}], None, "AdamW and Muon tie"),
        ([{}, {"optimizer": "muon"}], 0.1, "No method"),
        ([{}, {"optimizer": "muon", "floor": 0.5}], 0.9, "Only Muon"),
        ([{}, {"optimizer": "muon", "bandwidth": 1e9}], None, "no target loss"),
        ([{}, {"optimizer": "muon", "bandwidth": 1e9}], 2.0, "5× as fast as AdamW"),
        ([{"settings": {"label": "long name " * 20}, "retimed": RATES}], None, "long name"),
        (seeds("adamw", [0.02, 0.03]) + seeds("muon", [0.032, 0.021]), None, "× slower"),
    ],
)
def test_any_input_gives_a_few_lines_and_a_narrow_table(write_run, tmp_path, runs, target, expected):
    for at, options in enumerate(runs):
        write_run(f"run{at}", **options)
    comparison = compare([tmp_path], target)
    conclusion, table = state_conclusion(comparison), format_headline_table(comparison)
    assert expected in conclusion
    assert build_report_data(comparison)["conclusion"] == conclusion
    assert len(conclusion.partition("Bandwidths scale")[0].splitlines()) <= 3
    assert not {"nan", "inf"} & {*conclusion.split(), *table.split()}
    assert max(map(len, table.splitlines())) <= 100


@pytest.mark.parametrize(("counts", "coverage"), [((1, 1), None), ((2, 1), None), ((2, 2), 0.95)])
def test_an_interval_names_a_coverage_only_if_every_method_has_several_seeds(write_run, tmp_path, counts, coverage):
    for optimizer, count, rate, sent in zip(("adamw", "dion"), counts, (0.04, 0.02), (1e6, 1e4), strict=True):
        for options in seeds(optimizer, [rate] * count):
            write_run(f"{optimizer}{options['settings']['seed']}", retimed=RATES, sent=sent, **options)
    comparison = compare([tmp_path], 2.0)
    data = build_report_data(comparison)
    name = "95% interval" if coverage else "assumed range"
    assert data["coverage"] == coverage
    assert f"({name}s):" in data["conclusion"]
    assert name in baseline_table(comparison).note


def test_experiment_lists_the_values_that_vary(write_run, tmp_path):
    for rank in (4, 8):
        settings = {"optimizer.rank": rank, "workload.width": 96, "workload.corpus": "/data/books.txt"}
        write_run(f"rank{rank}", optimizer="dion", retimed=RATES, settings=settings, network={"latency": "2ms"})
    facts = describe_experiment(compare([tmp_path]))
    assert facts == {
        "Model": "byte_gpt (width 96)",
        "Data": "books.txt, 200 steps, 1 seed",
        "Mesh": "2 replicas × 4 shards (HSDP)",
        "Device": "simulated A100 at 40% MFU",
        "Network": "star, 10 Mbit/s to 10 Gbit/s, latency 4ms one way (network.latency=2ms)",
        "Overlap": "none",
        "Rank": "4 or 8",
    }


@pytest.mark.parametrize("slow", [1e5, 0])
def test_slow_link_bytes_lead_and_totals_keep_their_fields(write_run, tmp_path, slow):
    set_slow_bytes(write_run("a"), 4e5)
    set_slow_bytes(write_run("b", optimizer="dion", sent=2e6), slow)
    comparison = compare([tmp_path])
    found = build_report_data(comparison)
    assert re.search(r"Dion \w+ the fewest slow-link", found["conclusion"])
    assert [(row["question"], row["ahead"], row["value"]) for row in found["winners"][-2:]] == [
        ("fewest slow-link bytes to loss 1.073", "Dion", pytest.approx(200 * slow)),
        ("fewest bytes to loss 1.073", "AdamW", pytest.approx(200e6)),
    ]
    assert found["methods"][1]["slow-link bytes to 1.073"] == pytest.approx(200 * slow)
    for table in ("methods", "runs"):
        columns = ("slow-link bytes per step", "total bytes per step", "sent per worker and step")
        assert [found[table][1][name] for name in columns] == [slow, 16e6, 2e6]
    assert "AdamW & 1.073 & 0.4 & 8 &" in paper_table(comparison)


def test_slow_link_bytes_belong_to_the_network_of_the_times(write_run):
    run = write_run(retimed=RATES)
    set_slow_bytes(run, 8e6)
    for network in run.glob("retimed/*/network.yaml"):
        network.write_text(network.read_text().replace("star", "two_level"))
        set_slow_bytes(network.parent, 1e6)
    comparison = compare([run])
    assert describe_experiment(comparison)["Network"].startswith("two_level")
    assert comparison.data.traffic["slow-link"] == {"AdamW": 1e6}


@pytest.mark.parametrize(("sent", "lead"), [(1e6, "tied with"), (1.002e6, "within 0.5%"), (1.01e6, "1.01× faster")])
def test_no_lead_reads_as_a_factor_of_one(write_run, tmp_path, sent, lead):
    write_run("a")
    write_run("b", optimizer="muon", sent=sent)
    assert winners_table(compare([tmp_path])).texts[1][3].startswith(lead)


@pytest.mark.slow
@pytest.mark.parametrize("label", ["Dion, rank 4", "Dion; tuned", "Dion and Muon"])
@pytest.mark.parametrize("options", [{}, {"floor": 0.5, "sent": 1e5}, {"floor": 2.0}, {"sent": 2e6}])
def test_a_label_that_reads_as_several_is_quoted(write_run, tmp_path, label, options):
    write_run("a", settings={"label": label})
    write_run("b", optimizer="lion", **options)
    conclusion = state_conclusion(compare([tmp_path]))
    assert conclusion.count(f"“{label}”") == conclusion.count("Dion") > 0


@pytest.mark.parametrize(
    ("schedules", "shards", "mesh"),
    [
        (["every_step"], 1, "2 replicas × 1 shard (DDP)"),
        (["fedavg"], 1, "2 replicas × 1 shard"),
        (["every_step", "gossip"], 1, "2 replicas × 1 shard"),
        (["diloco"], 4, "2 replicas × 4 shards (FSDP in each replica)"),
    ],
)
def test_only_synchronous_runs_are_called_ddp_or_hsdp(write_run, tmp_path, schedules, shards, mesh):
    for name in schedules:
        write_run(name, settings={"schedule.name": name, "mesh.shards": shards})
    facts = describe_experiment(compare([tmp_path]))
    assert (facts["Mesh"], facts.get("Schedule", "every_step")) == (mesh, " or ".join(schedules))


@pytest.mark.parametrize("status", ["failed", "diverged"])
def test_latex_never_bolds_a_missing_value(write_run, tmp_path, status):
    for seed in range(2):
        write_run(f"a{seed}", settings={"seed": seed})
        write_run(f"b{seed}", optimizer="muon", floor=0.5, settings={"seed": seed})
    write_run("c", optimizer="lion", cut=20, status=status)
    rows = {line.split(" & ")[0]: line for line in paper_table(compare([tmp_path])).splitlines()}
    assert [rows[name].count("textbf") for name in ("AdamW", "Muon", "Lion")] == [0, 2, 0]


def test_epsilon_is_in_the_tables_and_its_absence_is_explained_once(write_run, tmp_path):
    unknown = {"epsilon": None, "reason": "the accountant is not installed"}
    private = [("b", seed, {"epsilon": epsilon, "delta": 1e-5}) for seed, epsilon in enumerate((2.0, 2.2851))]
    for name, seed, privacy in [("a", 0, None), *private, ("c", 0, unknown), ("d", 0, unknown)]:
        path = write_run(f"{name}{seed}", optimizer=name, settings={"seed": seed}) / "summary.json"
        path.write_text(json.dumps({**json.loads(path.read_text()), "privacy": privacy}))
    comparison = compare([tmp_path])
    found = build_report_data(comparison)
    assert [row["epsilon"] for row in found["methods"]] == ["not private", 2.2851, "unknown", "unknown"]
    assert found["runs"][1]["epsilon"] == 2.0
    assert found["experiment"]["Privacy"] == "epsilon 2.000 to 2.286 at delta 1e-05 in 2 of 5 runs"
    assert "2.286" in format_headline_table(comparison)
    assert "& 2.286 &" in paper_table(comparison)
    assert [" ".join(found["notices"]).count(words) for words in ("not installed", "differ in privacy")] == [1, 1]


def test_a_shared_reason_for_omitting_methods_is_stated_once():
    shared, own = UtilizationTable([], {"A": "no extra", "B": "edited", "C": "no extra"}).describe_omissions()
    assert re.fullmatch("A and C .*: no extra", shared)
    assert re.fullmatch("B .*: edited", own)


@pytest.mark.parametrize(("rates", "is_significant"), [([0.032, 0.021], False), ([0.0201, 0.0301], True)])
def test_the_lowest_loss_is_qualified_only_if_the_seeds_disagree(write_run, tmp_path, rates, is_significant):
    rivals = [{**one, "floor": 1 - 0.5 * is_significant} for one in seeds("muon", rates)]
    for at, options in enumerate(seeds("adamw", [0.02, 0.03]) + rivals):
        write_run(f"run{at}", **options)
    words = "Muon has the lowest" if is_significant else "AdamW and Muon tie for the lowest"
    assert f"{words} final validation loss" in state_conclusion(compare([tmp_path]))


def test_a_summary_has_at_most_thirty_lines_and_counts_the_notes_that_it_omits(
    write_run, tmp_path, capsys, monkeypatch
):
    for at, name in enumerate("abcdef"):
        notes = {"notes": [f"A note of {name} that {'goes on and ' * 10}ends."]}
        write_run(
            name,
            optimizer=name,
            sent=10 ** (6 - at / 3),
            flop_seconds=0.01 + at / 200,
            retimed=RATES,
            environment=notes,
        )
    monkeypatch.setenv("COLUMNS", "100")
    monkeypatch.setattr(report_command, "write_report", lambda *_: tmp_path / "report.html")

    def report(verbose):
        report_command.report_command([tmp_path], None, shown=lambda path: path.name, verbose=verbose)
        return "".join(capsys.readouterr())

    brief = report(verbose=False)
    assert report_command.MAX_LINES - 2 <= len(brief.splitlines()) <= report_command.MAX_LINES
    omitted = int(re.search(r"Note: (\d+) more are in the report", brief)[1])
    assert brief.count("Note: ") - 1 + omitted >= report(verbose=True).count("Note: ") > 6
    monkeypatch.setattr(report_command, "MAX_LINES", 0)
    assert len(re.findall(r"^(?:Note: | {6}\S)", report(verbose=False), re.MULTILINE)) == 3


@pytest.mark.parametrize(
    ("width", "expected"),
    [
        (70, ["  1 to 2 Gbit/s  Muon, MuLoCo or Orth-Dion  tie; about 18% more"]),
        (58, ["  1 to 2 Gbit/s  Muon, MuLoCo or Orth-Dion  tie; about 18%", " " * 44 + "more"]),
        (47, ["  1 to 2 Gbit/s  Muon, MuLoCo or   tie; about", " " * 17 + "Orth-Dion         18% more"]),
    ],
)
def test_a_long_tie_wraps_within_its_columns(width, expected):
    assert _format_ranges([("1 to 2 Gbit/s", "Muon, MuLoCo or Orth-Dion", "tie; about 18% more")], width) == expected
