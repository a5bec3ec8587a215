"""``simdist check --gpu``: the wall hours and the memory of a run, sweep or study on a named GPU."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_size
from simdist._src.clock.timing.compute.device_specs import judge_memory
from simdist._src.extras.planner.dry_runs import SimulatorCache
from simdist._src.extras.planner.gpu_cost import GpuCost, estimate_gpu_cost, get_gpu_memory
from simdist._src.extras.studies.budgets import bound_budgets, count_trained_steps
from simdist._src.extras.studies.preflight import StudyEstimate, estimate_study
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.extras.studies.tuning import Candidate
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.scenario import Budgets
from simdist._src.runs.storage.config_diff import canonical_json

#: Runs that differ only in these keys cost the same per step.
_FREE_KEYS = {"name": "run", "label": None, "seed": 0, "optimizer.lr": 1.0}


class GpuEstimates:
    """Collects the estimates of a file's run, sweep and study.

    Attributes:
        rows: plain data for each, with the fewest and the most ``runs`` and ``hours``.

    Raises:
        InputError: if ``gpu`` is not a GPU preset, or something that is added cannot be planned.
    """

    def __init__(self, gpu: str) -> None:
        self.rows: list[dict[str, Any]] = []
        self._gpu = gpu
        self._capacity = get_gpu_memory(gpu)
        self._simulators = SimulatorCache()
        self._costs: dict[str, GpuCost] = {}
        self._uses_cpu = False

    def add_runs(self, what: str, scenarios: Sequence[Scenario], budgets: Budgets = ()) -> None:
        """Add a run, or the points of a sweep at their ``budgets``."""
        runs, seconds = [0, 0], [0.0, 0.0]
        for scenario in scenarios:
            for bound, scaled in enumerate(bound_budgets(scenario, budgets)):
                runs[bound] += len(scaled)
                seconds[bound] += count_trained_steps(scaled) * self._estimate(scenario).step_seconds
        self._add(what, StudyEstimate((runs[0], runs[1]), (seconds[0], seconds[1])), scenarios)

    def add_study(self, study: StudySettings, methods: Sequence[Candidate]) -> None:
        """Add a study, given the methods of all its rungs."""
        lengths = [method.scenario.steps * self._estimate(method.scenario).step_seconds for method in methods]
        estimate = estimate_study(study, methods, [(seconds, seconds) for seconds in lengths])
        what = "study with tuning" if any(method.search for method in methods) else "study"
        self._add(what, estimate, [method.scenario for method in methods])

    def _add(self, what: str, estimate: StudyEstimate, scenarios: Sequence[Scenario]) -> None:
        memory = max(self._estimate(scenario).memory_bytes for scenario in scenarios)
        self._uses_cpu |= any(scenario.engine.device == "cpu" for scenario in scenarios)
        row = {"what": what, "gpu": self._gpu, "runs": [*estimate.runs], "hours": [x / 3600 for x in estimate.seconds]}
        self.rows.append(row | {"memory_bytes": memory, "verdict": judge_memory(memory, memory, self._capacity)})

    def _estimate(self, scenario: Scenario) -> GpuCost:
        key = canonical_json(override(scenario, _FREE_KEYS).to_dict())
        if key not in self._costs:
            try:
                self._costs[key] = estimate_gpu_cost(scenario, self._gpu, self._simulators)
            except InputError as error:
                raise InputError(f"--gpu: cannot estimate {scenario.label or scenario.name!r}: {error}") from None
        return self._costs[key]

    def format(self) -> list[str]:
        """Return the estimates as YAML comments."""
        lines = [f"# estimate for one {self._gpu} ({format_size(self._capacity, 3)}), from shapes; not a measurement:"]
        for row in self.rows:
            hours = " to ".join(dict.fromkeys(f"{float(f'{hours:.2g}'):g}" for hours in row["hours"]))
            runs = f" for {' to '.join(dict.fromkeys(map(str, row['runs'])))} runs" * (row["runs"][1] > 1)
            memory = format_size(row["memory_bytes"], 2)
            lines.append(f"#   {row['what']}: {hours} wall hours{runs}; needs {memory} ({row['verdict']})")
        return lines + ["#   engine.device is cpu; set it to cuda to train on the GPU"] * self._uses_cpu
