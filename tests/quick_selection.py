"""Choose the tests that fit into ``make test``, from their recorded coverage and durations: ``make test-selection``.

As a pytest plugin, this module records the seconds and the executed lines of each test and shared fixture. As a script,
it writes ``deferred.txt``, whose tests move to the slow suite. A new test is not listed, and so starts as quick.
To keep a test quick, add it to :data:`REQUIRED`, because the next selection overwrites any edit of the list.
"""

import heapq
import json
import os
import time
from collections import defaultdict
from pathlib import Path

import pytest

from tests import sampling

ROOT = Path(__file__).parents[1]
RECORDS = ROOT / "build" / "selection"
#: The quick suite's share of the recorded seconds.
SHARE = 0.19
#: Tests of the core that take less than this many seconds stay, because they check more than that a line runs.
CHEAP_SECONDS = 0.4
CORE = (
    "optimizers",
    "linalg",
    "parallelism",
    "communication",
    "timing",
    "engines",
    "program",
    "codecs",
    "storage",
    "reports",
)
#: A line of the core is worth this many other lines.
CORE_WEIGHT = 4
#: These stay, although coverage cannot show their worth. They check the core's invariants on lines that other tests
#: only execute, run child processes, or read files of the repository.
REQUIRED = (
    "tests/clock/communication/",
    "tests/training/optimizers/test_invariants.py",
    "tests/clock/timing/test_metamorphic.py",
    "tests/training/schedules/pipeline/test_synchronous.py::test_training_equals_that_of_the_unstaged_model",
    "tests/extras/planner/test_expert_parallel.py::test_workers_keep_their_state_and_flops_but_only_their_own_experts",
    "tests/reports/simulation/test_unsent_averages.py::test_the_exchange_is_the_runs_own_synchronization_or_an_all_reduce",
    "tests/training/parallelism/test_streaming.py::test_an_offloaded_module_can_still_train_whole",
    "tests/training/parallelism/test_streaming.py::test_each_worker_keeps_its_thread",
    "tests/training/parallelism/test_streaming.py::test_layers_that_forward_freezes_and_thaws_train_as_in_a_plain_loop",
    "tests/training/parallelism/test_streaming.py::test_the_command_that_resumes_a_failed_streamed_run_turns_streaming_of",
    "tests/models/test_model_store.py",
    "tests/base/machine/test_tempdirs.py::test_a_",
    "tests/base/machine/test_tempdirs.py::test_what_a_killed_owner_left",
    "tests/worker/program/test_mapped_tensors.py",
    "tests/clock/timing/test_drawn_shortcuts.py::test_shortcuts_and_results_of_other_bandwidths_change_no_time",
    "tests/clock/timing/test_drawn_shortcuts.py::test_results_of_other_latencies_change_no_time",
    "tests/reports/page/test_drawn_reports.py::test_a_report_agrees_with_retimings",
    "tests/compat/test_padded_checkpoints.py::test_state_with_unsent_padding_resumes_to_the_released_results_and_bytes",
    "tests/extras/measurement/test_prediction_inputs.py::test_links_are_timed_within_a_host_and_between_hosts",
    "tests/extras/measurement/test_real_jobs.py::test_a_failure_keeps_the_earlier_results",
    "tests/extras/planner/test_ranking_baselines.py::test_the_column_of_one_site_is_explained",
    "tests/extras/planner/test_contenders.py::test_few_rounds_are_stated",
    "tests/reports/compare/test_real_size.py::test_the_figure_of_many_methods_keeps_the_baseline_and_each_winner",
    "tests/runs/replay/test_mean_period.py::test_a_whole_straggler_trace_adds_no_uncertainty",
    "tests/runs/replay/test_mean_period.py::test_the_sampling_error_of_delays_is_half_of_students_interval",
    "tests/runs/test_pinned_commits.py::test_a_driver_that_builds_is_the_reference_for_every_node",
    "tests/extras/studies/test_second_size.py::test_a_built_in_network_needs_no_note_on_its_layout",
    "tests/extras/studies/test_second_size.py::test_a_report_without_a_second_size_does_not_miss_the_figure",
    "tests/engines/ray/test_remote_job_host.py",
    "tests/history/",
    "tests/engines/ray/test_engine.py",
    "tests/extras/launcher/test_steps.py::test_each_",
    "tests/test_architecture.py",
    "tests/test_docs.py",
    "tests/test_guarantees.py",
)


class Recorder:
    """Attributes time and coverage to the running test, or to the shared fixture that it is waiting for."""

    def __init__(self):
        import coverage

        self.coverage = coverage.Coverage(data_file=None, include=[f"{ROOT}/simdist/*"], config_file=False)
        self.coverage.set_option("run:disable_warnings", ["no-data-collected"])  # xdist's controller runs no test
        self.records = defaultdict(lambda: {"seconds": 0.0, "lines": [], "fixtures": []})
        self.owner = ""
        self.since = time.perf_counter()

    def switch(self, owner):
        self.records[self.owner]["seconds"] += time.perf_counter() - self.since
        if owner != self.owner:
            self.coverage.switch_context(owner)
        self.owner = owner
        self.since = time.perf_counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self):
        with self.coverage.collect():
            result = yield
            self.switch("")
        data = self.coverage.get_data()
        for file in data.measured_files():
            relative = Path(file).relative_to(ROOT / "simdist")
            for line, owners in data.contexts_by_lineno(file).items():
                place = f"{relative}:{line}"
                for owner in owners:
                    self.records[owner]["lines"].append(place)
        RECORDS.mkdir(parents=True, exist_ok=True)
        (RECORDS / f"{os.getpid()}.json").write_text(json.dumps(self.records), "utf-8")
        return result

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self.switch(item.nodeid.partition("[")[0])
        self.records[self.owner]["fixtures"] = [f"{item.path} {name}" for name in item.fixturenames]

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef, request):
        test = self.owner
        if fixturedef.scope == "module":
            self.switch(f"{request.path} {fixturedef.argname}")
        try:
            return (yield)
        finally:
            self.switch(test)


def pytest_configure(config):
    sampling.DEFERRED.clear()
    config.pluginmanager.register(Recorder())


def choose_tests(records, budget):
    """Return the required and the cheap core tests, and then those that reach the most new lines per second.

    Args:
        records: The ``seconds``, ``lines`` and ``fixtures`` of each test and shared fixture. A fixture is paid once.
        budget: The seconds that the chosen tests may take.
    """
    chosen = set()
    covered = set()

    def list_missing(test):
        return [name for name in (test, *records[test]["fixtures"]) if name in records and name not in chosen]

    def sum_seconds(names):
        return sum(records[name]["seconds"] for name in names)

    def rank(test):
        lines = set().union(*(records[name]["lines"] for name in list_missing(test))) - covered
        gain = sum(CORE_WEIGHT if line.partition("/")[0] in CORE else 1 for line in lines)
        # Among tests that reach nothing new, the cheapest comes first.
        return -(gain + 0.1) / sum_seconds(list_missing(test)), test

    def take(test):
        for name in list_missing(test):
            chosen.add(name)
            covered.update(records[name]["lines"])

    tests = sorted(name for name in records if "::" in name)
    for test in tests:
        if test.startswith(REQUIRED) or (
            test.split("/")[1] in CORE and sum_seconds(list_missing(test)) < CHEAP_SECONDS
        ):
            take(test)
    waiting = sorted(rank(test) for test in tests if test not in chosen)
    while waiting:
        _, test = heapq.heappop(waiting)
        if waiting and (current := rank(test)) > waiting[0]:
            heapq.heappush(waiting, current)
        elif sum_seconds(chosen) + sum_seconds(list_missing(test)) <= budget:
            take(test)
    # The other assertions on a chosen fixture cost almost nothing.
    return {test for test in tests if sum_seconds(list_missing(test)) < CHEAP_SECONDS / 10}


def main():
    records = {}
    for file in RECORDS.glob("*.json"):
        records |= json.loads(file.read_text("utf-8"))
    chosen = choose_tests(records, SHARE * sum(record["seconds"] for record in records.values()))
    deferred = sorted(name for name in records if "::" in name and name not in chosen)
    sampling.DEFERRED_FILE.write_text("".join(f"{name}\n" for name in deferred), "utf-8")
    owners = chosen.union(*(records[test]["fixtures"] for test in chosen)) & records.keys()
    kept = set().union(*(records[name]["lines"] for name in owners))
    reached = set().union(*(record["lines"] for record in records.values()))
    print(
        f"{len(chosen)} tests stay and {len(deferred)} move. They reach {len(kept)} of the former {len(reached)} lines."
    )


if __name__ == "__main__":
    main()
