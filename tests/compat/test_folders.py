"""Finished folders of every release load, report, retime, compare and extend. ``make_folders.py`` writes them."""

import json
import shutil
from contextlib import nullcontext
from itertools import product
from pathlib import Path

import pandas
import pytest

import simdist
from simdist._src.base.files.folder_format import FORMAT_VERSION
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.models.data.corpus_loading import load_corpus
from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.page.headline import state_conclusion
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.numerics import FORMER_TIMES_NOTE, NUMERICS_REVISION, NumericsWarning
from simdist.timing.overlap import Dataflow
from tests.compat.archives import locate_fixtures
from tests.compat.make_folders import (
    BUCKET_RETIMINGS,
    COMMANDS,
    RELEASES,
    RETIMED,
    SCENARIO,
    SCHEDULE_RUNS,
    STUDY,
    SWEEP_RETIMINGS,
    write_inputs,
)
from tests.runs import resumed_runs

call = resumed_runs.call
REVISIONS = dict(zip(RELEASES, (1, 2, 3, 4, 5, 6, 7, 8, 9, 9, 10), strict=True))
FORMATS = dict(zip(RELEASES, (1, 2, 3, 3, 4, 5, 5, 6, 7, 7, 8), strict=True))
CLUSTER_RUNS = ("zero", "sites_launch", "ranks/rank=2", "connections", "traced", "secondary", "owners", "large")
#: These runs overlap collectives on GPUs, whose contention has another model since 0.9.0.
FORMER_CONTENTION = ("connections", "dataflow", "uneven")
LAUNCHES = ("launch", "imported_launch", "shapes", "sites_launch", "masked_launch")
#: Other tests open these kinds for every release, so CI reports on them for fewer.
REPORTED_FOR = dict.fromkeys(SCHEDULE_RUNS, ("57853e25",))
REPORTED_FOR |= {"study": ("2592e72", "13781ea2"), "sweep": ("b096ffa", "02774dd4", "13781ea2"), "ranks": ("13781ea2",)}
REPORTED_FOR["buckets"] = ()  # its report takes ten seconds
FOLDERS = [
    (release, path.name)
    for release in REVISIONS
    for path in sorted((locate_fixtures(release) / "folders").iterdir())
    if any(path.glob("**/steps.parquet"))
]
each_release = pytest.mark.parametrize("release", REVISIONS)
second_release = pytest.mark.parametrize("release", ["2592e72"])
since_third_release = pytest.mark.parametrize("release", RELEASES[2:])
since_fourth_release = pytest.mark.parametrize("release", RELEASES[3:])
since_sixth_release = pytest.mark.parametrize("release", RELEASES[5:])
since_seventh_release = pytest.mark.parametrize("release", RELEASES[6:])
since_ninth_release = pytest.mark.parametrize("release", RELEASES[8:])


@pytest.fixture
def cli(call, release, tmp_path):
    """Run a command that must succeed in a copy of a release's folders, and return its JSON output."""
    shutil.copytree(locate_fixtures(release) / "folders", tmp_path, dirs_exist_ok=True)
    write_inputs(tmp_path)

    def run(command):
        status, out, errors = call(*command.split(), "--json")
        assert status == 0, errors
        return json.loads(out)

    return run


def expect_warning(release):
    """Expect a warning for the releases with other numerics; pytest turns unexpected ones into errors."""
    revision = REVISIONS[release]
    return (
        pytest.warns(NumericsWarning, match=f"revision {revision}") if revision != NUMERICS_REVISION else nullcontext()
    )


def list_changed_defaults(release, kind="run"):
    """Return the keys of ``SCENARIO`` whose defaults differ from a release's."""
    planned = {"workload.sampling", "workload.validation_batches", "engine.block"}
    changed = planned if kind == "plan" else set()  # a run stores the engine that it has chosen
    if FORMATS[release] >= 8:
        return changed
    changed.add("evaluation.every")
    if kind != "events":  # which trains with SGD and cannot overlap
        changed |= {"optimizer.auxiliary.lr", "optimizer.left_factor"}
        changed |= {f"overlap.{key}" for key in Dataflow.model_fields}
    if release == "b096ffa":
        changed |= {"wire.params", "wire.grads", "wire.statistics", *["wire.factors"] * (kind == "events")}
    return changed | ({"compute.software"} if FORMATS[release] < 4 else set())


def snapshot(folder, pattern="*"):
    return {file: file.read_bytes() for file in Path(folder).rglob(pattern) if file.is_file()}


def mark_folder(release, kind):
    is_quick = (release, kind) in (("b096ffa", "events"), ("02774dd4", "sweep"))
    marks = [] if release in REPORTED_FOR.get(kind, REVISIONS) else [pytest.mark.cover(0)]
    return pytest.param(release, kind, marks=marks if is_quick else [*marks, pytest.mark.slow])


each_folder = pytest.mark.parametrize(("release", "kind"), [mark_folder(*folder) for folder in FOLDERS])


@pytest.mark.slow
@each_folder
@pytest.mark.usefixtures("cli")
@pytest.mark.filterwarnings("ignore:compute.profile. measured on a CPU")  # the stored plans simulate a GPU
def test_load_and_retime(release, kind):
    loaded = simdist.load(kind)
    for run in [loaded] if isinstance(loaded, simdist.Run) else loaded:
        stored = pandas.read_parquet(run.folder / "steps.parquet")
        assert run.steps[stored.columns].equals(stored)
        assert run.ledger[(ledger := pandas.read_parquet(run.folder / "ledger.parquet")).columns].equals(ledger)
        if kind not in LAUNCHES:
            assert run.scenario.optimizer.lr == run.record.saved["optimizer"]["lr"]
        assert json.loads((run.folder / "summary.json").read_text()).items() <= run.summary.items()
        assert run.record.environment["format_version"] == FORMATS[release]
        assert run.record.environment["numerics_revision"] == REVISIONS[release]
        if kind != "events":  # an asynchronous run's losses depend on its network
            # A trace replaces the bandwidth of its links.
            [slower] = run.retime(latency="100ms") if kind == "traced" else run.retime(bandwidth="1Mbit/s")
            assert slower.summary["simulated_seconds"] > run.summary["simulated_seconds"]
            assert slower.summary["sent_bytes_total"] == run.summary["sent_bytes_total"]


@pytest.mark.cover(4)
@each_folder
@pytest.mark.filterwarnings("ignore:compute.profile. measured on a CPU")
def test_report(cli, kind):
    assert Path(cli(f"report {kind}")["report"]).is_file()
    notes = simdist.load(kind).summary.get("notes", []) if kind in LAUNCHES else []
    comparison = compare([Path(kind)])
    stored = tuple(f": {note}." for run in comparison.runs for note in run.environment.get("notes", []))
    assert [one for one in comparison.notices() if not one.endswith(stored)] == [f"train.py: {note}." for note in notes]


def assert_same_timing(folder, stored):
    """Compare the times and bytes of each step and each transfer with those in the folder ``stored``."""
    for table in ("steps", "ledger"):
        expected = pandas.read_parquet(stored / f"{table}.parquet").filter(regex="bytes|(?<!wall)_seconds")
        actual = pandas.read_parquet(folder / f"{table}.parquet")[expected.columns]
        if stored.parts[0] in FORMER_CONTENTION:
            if table == "steps":
                assert list(actual.simulated_seconds) == pytest.approx(list(expected.simulated_seconds), rel=1e-4)
            actual, expected = (one.filter(regex="bytes|compute_seconds") for one in (actual, expected))
        pandas.testing.assert_frame_equal(actual, expected, rtol=1e-9, atol=1e-15)


@pytest.mark.slow
@pytest.mark.cover(4)
@since_ninth_release
@pytest.mark.parametrize("kind", ["run", "plan", "launch", *SCHEDULE_RUNS, *RETIMED, *CLUSTER_RUNS])
def test_retiming_repeats_the_stored_times(cli, kind):
    if kind == "traced":  # whose trace replaces the bandwidth
        cli("retime traced --over=network.speed=1,2 --out=new")
        assert_same_timing(Path("new/speed=1"), Path(kind))
        return
    cli(f"retime {kind} --over=network.bandwidth=1Gbit/s,10Mbit/s --out=new")
    assert_same_timing(Path("new/bandwidth=1Gbit-s"), Path(kind))
    if kind in ("run", *RETIMED):
        assert_same_timing(Path("new/bandwidth=10Mbit-s"), Path(kind, "retimed/bandwidth=10Mbit-s"))


@pytest.mark.slow
@since_ninth_release
def test_retiming_repeats_the_stored_overlap_of_dataflow(cli):
    assert simdist.load("dataflow").summary["hidden_comm_seconds_per_step"] > 0
    cli("retime dataflow --over=network.bandwidth=1Gbit/s,10Mbit/s --out=new")
    assert_same_timing(Path("new/bandwidth=1Gbit-s"), Path("dataflow"))
    assert_same_timing(Path("new/bandwidth=10Mbit-s"), Path("dataflow/retimed/bandwidth=10Mbit-s"))


@pytest.mark.slow
@since_ninth_release
def test_retiming_repeats_the_stored_times_of_unequal_chunks_and_owners(cli):
    cli("retime uneven --over=network.bandwidth=1Gbit/s,10Mbit/s,1Mbit/s --out=new")
    assert_same_timing(Path("new/bandwidth=1Gbit-s"), Path("uneven"))
    for name in ("bandwidth=10Mbit-s", "bandwidth=1Mbit-s"):
        assert_same_timing(Path("new", name), Path("uneven/retimed", name))


@pytest.mark.slow
@since_ninth_release
@pytest.mark.parametrize(("kind", "bandwidth"), [("delayed", "10Mbit/s"), ("unfilled", "1Gbit/s")])
def test_saved_period_is_retimed_and_planned_again_in_its_steady_state(cli, kind, bandwidth):
    assert json.loads(Path(kind, "program.json").read_text())["cycle"]
    cli(f"retime {kind} --over=network.bandwidth={bandwidth} --out=new")
    [retimed] = Path("new").glob("bandwidth=*")
    assert_same_timing(retimed, Path(kind))
    stored = json.loads(Path(kind, "plan.json").read_text())
    [plan] = cli(f"plan {kind}")["plans"].values()
    assert plan["step_seconds"] == pytest.approx(stored["step_seconds"], rel=1e-9)


@pytest.mark.slow
@since_ninth_release
@pytest.mark.usefixtures("released_cpu_core")
def test_retiming_repeats_the_stored_times_of_eight_buckets_on_cpu_cores(cli, release):
    stored = locate_fixtures(release) / "folders"
    retimings = list(Path("buckets").glob("*/retimed/*"))
    assert len(retimings) == 6
    for folder in retimings:
        shutil.rmtree(folder)
    for options in (*BUCKET_RETIMINGS, "--over=network.bandwidth=1Gbit/s"):
        cli(f"retime buckets {options}")
    for folder in retimings:
        assert_same_timing(folder, stored / folder)
    for run in simdist.load("buckets"):
        assert_same_timing(run.folder / "retimed/bandwidth=1Gbit-s", run.folder)
        if FORMATS[release] >= 8:
            assert run.scenario.overlap.buckets == "auto"
            continue
        assert run.scenario.overlap.buckets == 8
        # Fewer buckets would be faster, so a retiming that chose their number would fail above.
        for buckets in (1, 7):
            [fewer] = run.retime({"overlap.buckets": buckets})
            assert fewer.summary["simulated_seconds"] < run.summary["simulated_seconds"]


@pytest.mark.slow
@since_ninth_release
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_sweep_of_eight_buckets_is_repeated_with_its_stored_times(cli):
    # These runs read the standard library of Python 3.11, which need not be installed. Their times do not depend on it.
    for file in Path("buckets").glob("rank=*/environment.json"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {"data_sha256": load_corpus("stdlib").digest.sha256}))
    before = snapshot("buckets", "rank=*/**/*")
    cli(COMMANDS["buckets"])
    assert snapshot("buckets", "rank=*/**/*") == before
    cli("run buckets/rank=2 --quiet --out=new")
    # The new run's update is counted, whereas the stored one has the work that its release declared.
    new, stored = simdist.load("new"), simdist.load("buckets/rank=2")
    assert new.scenario.overlap == stored.scenario.overlap
    assert new.summary["ledger_sha256"] == stored.summary["ledger_sha256"]


@pytest.mark.slow
@since_ninth_release
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_extended_sweep_keeps_its_global_batch(cli):
    before = snapshot("scaling", "replicas=*/*")
    cli("sweep scaling --quiet --over=mesh.replicas=1,2,4 --out=scaling")
    assert before.items() < snapshot("scaling").items()
    assert [run.summary["global_batch"] for run in simdist.load("scaling")] == [32] * 3


@pytest.mark.cover(1)
@pytest.mark.slow
@since_ninth_release
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_retimed_sweep_keeps_and_repeats_its_retimings(cli, release):
    stored = locate_fixtures(release) / "folders"
    before = snapshot("ranks", "rank=*/**/*")
    cli(COMMANDS["ranks"])
    assert Path(cli("report ranks")["report"]).is_file()
    assert before.items() <= snapshot("ranks").items()
    assert {1e6, 1e8} <= set(compare([Path("ranks")]).timings.panel_bandwidths())

    retimings = list(Path("ranks").glob("*/retimed/*"))
    assert len(retimings) == 6
    for folder in retimings:
        shutil.rmtree(folder)
    for options in SWEEP_RETIMINGS:
        cli(f"retime ranks {options}")
    for folder in retimings:
        assert_same_timing(folder, stored / folder)


@since_fourth_release
def test_extended_event_driven_run_extends_again(cli):
    cli("resume extended --quiet --set=steps=7")
    extended, whole = simdist.load("extended"), simdist.load("gossip")
    assert list(extended.steps.train_loss) == pytest.approx(list(whole.steps.train_loss), rel=1e-5)
    assert_same_timing(extended.folder, whole.folder)


@pytest.mark.parametrize("release", ["11979342", "9063c07c"])
def test_retiming_says_once_if_it_uses_another_timing_model_and_keeps_the_stored_times(cli, call, release):
    before = snapshot("ranks")
    status, out, errors = call("retime", "ranks", "--over=network.bandwidth=2Mbit/s,3Mbit/s")
    assert status == 0
    assert " ".join((out + errors).split()).count(FORMER_TIMES_NOTE) == 1
    assert before.items() < snapshot("ranks").items()


@pytest.mark.slow(quick=2)
@each_release
def test_reading_changes_no_file(cli):
    before = snapshot(".")
    for kind in ("run", "sweep", "plan"):
        simdist.load(kind)
        cli(f"plan {kind}")
    cli("compare run events")
    assert snapshot(".") == before


@pytest.mark.slow
@pytest.mark.cover(5)
@each_release
def test_old_and_new_retimings_differ_only_in_bandwidth(cli):
    cli("retime run --set=network.bandwidth=1Mbit/s")
    first, second = Path("run/retimed").iterdir()
    result = cli(f"compare {first} {second}")
    assert (list(result["settings"]), result["notices"]) == (["network.bandwidth"], [])
    assert len(compare([Path("run")]).timings.panel_bandwidths()) == 3


@pytest.mark.slow(quick=1)
@pytest.mark.cover(ids=["^(run|events)-", "^plan-(b096ffa|13781ea2)"])
@each_release
@pytest.mark.parametrize("kind", ["run", "events", "plan"])
def test_only_changed_defaults_are_differences(cli, release, kind):
    cli(COMMANDS[kind].replace("--out=", "--out=new_"))
    result = cli(f"compare {kind} new_{kind}")
    assert result["settings"].keys() == list_changed_defaults(release, kind)
    assert result["numerics_revisions"] == [REVISIONS[release], NUMERICS_REVISION]
    is_noted = any("numerics revisions" in notice for notice in result["notices"])
    assert is_noted == (REVISIONS[release] != NUMERICS_REVISION and kind != "plan")


@pytest.mark.slow(quick=1)
@pytest.mark.cover(5)
@each_release
def test_new_key_with_another_value_is_a_difference(cli, call, release):
    cli("run tiny.yaml --quiet --set=accumulate=2 --out=new")
    assert cli("compare run new")["settings"].keys() == {"accumulate", *list_changed_defaults(release)}
    status, _, errors = call(*COMMANDS["sweep"].split(), "--set=accumulate=2")
    assert status == 2
    assert "accumulate" in errors


@pytest.mark.slow(quick=1)
@pytest.mark.cover(ids=["^run-", "b096ffa", "13781ea2"])
@each_release
@pytest.mark.parametrize("source", ["run", "run/scenario.yaml", "copy.yaml"])
def test_rerun_has_the_stored_settings_and_warns_of_other_numerics(cli, release, source):
    shutil.copy("run/scenario.yaml", "copy.yaml")
    # A file that was copied out of its folder has no revision.
    with nullcontext() if source == "copy.yaml" else expect_warning(release):
        cli(f"run {source} --quiet --out=new")
    assert cli("compare run new")["settings"] == {}
    if release != "b096ffa":  # which drew other batches
        stored, new = (list(simdist.load(name).steps.train_loss) for name in ("run", "new"))
        assert new == pytest.approx(stored, rel=1e-5)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(("source", "release"), [*product(["sweep"], RELEASES), *product(["tiny.yaml"], RELEASES[4:])])
def test_repeat_and_extend_sweep(cli, release, source):
    before = snapshot("sweep", "seed=*/*")
    for seeds in ("0,1", "0,1,2"):
        with expect_warning(release):
            cli(f"sweep {source} --quiet --out=sweep --over=seed={seeds}")
    assert before.items() < snapshot("sweep").items()
    assert simdist.load("sweep/seed=2").scenario.compute.software == ("unknown" if FORMATS[release] >= 4 else None)
    cli("retime sweep --over=network.bandwidth=1Mbit/s,10Mbit/s")
    comparison = compare([Path("sweep")])
    assert [len(method.runs) for method in comparison.methods] == [3]
    assert len(comparison.timings.panel_bandwidths()) == 3
    for text in (state_conclusion(comparison), " ".join(comparison.notices())):
        assert ("numerics revisions" in text) == (REVISIONS[release] != NUMERICS_REVISION)
    with expect_warning(release):
        assert len(simdist.load("sweep").methods) == 1


@pytest.mark.parametrize("release", ["9063c07c"])
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_a_repeated_sweep_gives_new_runs_the_stored_defaults_unless_they_are_given(cli, call):
    command = ["sweep", "tiny.yaml", "--out=sweep", "--over=seed=0,1,2"]
    for _ in range(2):  # the second time, the folder also has a run of this release
        status, printed, errors = call(*command)
        assert (status, (printed + errors).count("continues with its stored")) == (0, 1)
    old, new = (simdist.load(f"sweep/seed={seed}").scenario for seed in (0, 2))
    assert new.to_dict() == old.to_dict() | {"seed": 2}
    assert (new.overlap.policy, new.optimizer.auxiliary.lr, new.evaluation.every) == ("none", 0.001, 0)
    status, _, errors = call(*command, "--set=overlap.policy=dataflow")
    assert status == 2
    assert "overlap.policy 'none', now 'dataflow'" in errors
    cli("sweep sweep --out=sweep --over=seed=0,1,2,3")
    assert simdist.load("sweep/seed=3").scenario.to_dict() == old.to_dict() | {"seed": 3}
    Path("given.yaml").write_text(
        json.dumps(json.loads(Path("tiny.yaml").read_text()) | {"evaluation": {"every": "auto"}})
    )
    for source in (["given.yaml"], ["tiny.yaml", "--set=evaluation.every=auto"]):
        status, _, errors = call("sweep", *source, "--out=sweep", "--over=seed=0,4")
        assert (status, "evaluation.every 0, now 'auto'" in errors) == (2, True)


@pytest.mark.slow
@pytest.mark.cover(3)
@since_third_release
@pytest.mark.parametrize("kind", SCHEDULE_RUNS)
def test_rerun_repeats_the_stored_results(cli, release, kind):
    with expect_warning(release):
        cli(f"run {kind} --out=new")
    stored, new = simdist.load(kind), simdist.load("new")
    assert new.summary["ledger_sha256"] == stored.summary["ledger_sha256"]
    for column in ("train_loss", "simulated_seconds"):
        assert list(new.steps[column]) == pytest.approx(list(stored.steps[column]), rel=1e-5)


@pytest.mark.cover(1)
@pytest.mark.usefixtures("warm_host")
@pytest.mark.slow
@since_sixth_release
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_rerun_of_a_launch_repeats_the_stored_results(cli, call):
    status, _, errors = call("run", "launch", "--out=new")
    assert status == 0, errors
    assert "elementwise work" not in errors
    assert list(simdist.load("new").steps.train_loss) == pytest.approx(
        list(simdist.load("launch").steps.train_loss), rel=1e-5
    )
    assert_same_timing(Path("new"), Path("launch"))


@pytest.mark.slow
@pytest.mark.usefixtures("warm_host")
@pytest.mark.parametrize("release", ["13781ea2"])
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_rerun_of_a_launch_asks_for_its_masked_argument_and_is_the_same_method(cli, call):
    status, _, errors = call("run", "masked_launch", "--out=new")
    assert (status, errors.count("--set"), "launch.args.1=" in errors) == (2, 1, True)
    cli("run masked_launch --out=new --set=launch.args.1=renewed")
    assert cli("compare masked_launch new")["settings"] == {}


@pytest.mark.slow
@pytest.mark.usefixtures("warm_host")
@pytest.mark.parametrize("release", RELEASES[2:5])
@pytest.mark.cover(1)
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_rerun_of_a_launch_repeats_its_bytes_and_losses_and_says_that_it_times_more_work(cli, call):
    status, _, errors = call("run", "launch", "--out=new")
    assert status == 0, errors
    assert "elementwise work" in errors
    stored = simdist.load("launch")
    new = simdist.load("new")
    assert new.summary["ledger_sha256"] == stored.summary["ledger_sha256"]
    assert list(new.steps.train_loss) == pytest.approx(list(stored.steps.train_loss), rel=1e-5)
    assert (new.steps.compute_seconds > stored.steps.compute_seconds).all()
    assert "elementwise work" not in call("run", "new", "--out=newer")[2]


@pytest.mark.slow
@pytest.mark.cover(1, ids=["ranking"])
@since_sixth_release
@pytest.mark.parametrize("kind", ["ranking", "unequal"])
def test_saved_ranking_is_planned_again_with_the_stored_batches_and_bytes(cli, kind):
    rows = json.loads(Path(kind, "plan.json").read_text())["methods"]
    plans = cli(f"plan {kind}")["plans"]
    for plan, row in zip(plans.values(), rows, strict=True):
        assert plan["workers"] == row["workers"]
        assert plan["global_batch"] == row["global_batch"]
        # The mean of steps that differ, as in a warm-up or a period, depends on which steps a plan covers.
        if row["schedule"] == "every_step" and "PowerSGD" not in row["method"]:
            assert plan["bottleneck_bytes_per_step"] == row["bottleneck_bytes_per_step"], row["method"]


#: The fixed recipes of earlier rankings, and the families whose search has replaced them.
REPLACED_ROWS = {
    **dict.fromkeys(["AdamW, bf16 gradients", "AdamW, large batch", "AdamW, bf16, large batch"], "AdamW"),
    **dict.fromkeys(["Orth-Dion, 4-bit", "Orth-Dion + PowerSGD"], "Orth-Dion"),
    "MuLoCo, tuned": "MuLoCo",
    "Muon, 1-bit": "Encoded Muon",
}


@pytest.mark.cover(1)
@pytest.mark.slow
@since_sixth_release
def test_new_ranking_has_the_rows_and_fields_of_a_saved_one(cli):
    cli(COMMANDS["ranking"].replace("--out=", "--out=new_"))
    stored = json.loads(Path("ranking/plan.json").read_text())
    new = json.loads(Path("new_ranking/plan.json").read_text())
    assert stored.keys() <= new.keys()
    rows = {row["method"]: row for row in new["methods"]}
    for row in stored["methods"]:
        label = row["method"].partition(" (rank")[0]
        assert row.keys() <= rows[REPLACED_ROWS.get(label, label)].keys()


@pytest.mark.slow(quick=1)
@pytest.mark.cover(3)
@since_third_release
@pytest.mark.parametrize("kind", ["link", "cluster"])
def test_calibrated_network_applies_and_can_be_fitted_again(cli, kind):
    stored = parse_yaml(Path(f"{kind}.yaml").read_text(), kind)["network"]
    cli(f"run tiny.yaml --quiet --network={kind}.yaml --out=new")
    expected = override(simdist.Scenario.from_dict(SCENARIO), {f"network.{key}": stored[key] for key in stored})
    assert simdist.load("new").scenario.network == expected.network
    cli(COMMANDS[kind])  # overwrites only files that it recognizes as its own
    assert parse_yaml(Path(f"{kind}.yaml").read_text(), kind)["network"].keys() == stored.keys()


@second_release
def test_extend_tuning_with_corrected_numerics(cli):
    before = snapshot("tuning", "summary.json")
    with pytest.warns(NumericsWarning, match="revision 2.*low precision"):
        cli(COMMANDS["tuning"].replace("trials=2", "trials=3") + " --set=label=renamed --set=compute.mfu=0.4")
    after = snapshot("tuning", "summary.json")
    assert before.items() < after.items()
    assert len(after) == 3
    assert "numerics revisions" in compare([Path("tuning")]).notices()[0]


def rename_methods():
    text = json.dumps(STUDY).replace('"Orth-Dion"', '"Paper"').replace("Orth-Dion, code's memory", "Code")
    Path("tiny_study.yaml").write_text(text)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
@pytest.mark.parametrize(
    ("source", "release"), [*product(["study"], RELEASES[1:]), *product(["tiny_study.yaml", "renamed"], RELEASES[-1:])]
)
def test_repeat_and_extend_study(cli, source):
    labels = [*STUDY["methods"]]
    if source == "renamed":
        rename_methods()
        source, labels = "tiny_study.yaml", ["Paper", "Code"]
    before = snapshot("study", "summary.json")
    cli(f"study {source} --quiet --out=study")
    assert snapshot("study", "summary.json") == before
    cli(f"study {source} --quiet --out=study --set=seeds=[0,1]")
    assert len(snapshot("study", "summary.json").items() - before.items()) == 2
    methods = compare([Path("study")]).methods
    assert [(method.label, len(method.runs)) for method in methods] == [(label, 2) for label in labels]


@pytest.mark.parametrize("release", RELEASES[-1:])
@pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")
def test_renamed_method_with_outdated_tuned_values_is_rejected(cli, call):
    rename_methods()
    status, _, errors = call(*COMMANDS["study"].split(), "--set=tuning.trials=3")
    assert status == 2
    assert "runs/Orth-Dion,seed=0" in errors


@pytest.mark.slow
@second_release
@pytest.mark.parametrize(
    "command",
    [
        *(COMMANDS[kind] for kind in ("retiming", "sweep", "study", "tuning")),
        *("report sweep", "compare run events", "resume run", "run run", "study study", "check run", "plan plan"),
    ],
)
def test_newer_format_is_rejected_unchanged(cli, call, command):
    for file in Path().rglob("environment.json"):
        file.write_text(json.dumps({"format_version": FORMAT_VERSION + 1}))
        file.with_name("scenario.yaml").write_text("steps: {unknown: layout}")
    before = snapshot(".")
    status, _, errors = call(*command.split())
    assert status == 2
    assert f"format_version {FORMAT_VERSION + 1}" in errors
    assert snapshot(".") == before


@pytest.mark.slow
@second_release
def test_new_folders_record_format_and_revision(cli):
    cli("run tiny.yaml --quiet --out=new")
    cli("retime new --set=network.bandwidth=1Mbit/s --out=moved")
    for file in ("new/environment.json", "moved/bandwidth=1Mbit-s/summary.json"):
        stored = json.loads(Path(file).read_text())
        assert (stored["format_version"], stored["numerics_revision"]) == (FORMAT_VERSION, NUMERICS_REVISION)
