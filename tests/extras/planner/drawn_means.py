"""Compare a plan's mean step under stragglers and varying links with a simulation of all steps of a long run.

``python -m tests.extras.planner.drawn_means 0 200`` checks the seeds from 0 to 199, and prints how often the stated
uncertainty covers the difference.
"""

import argparse
import warnings
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_scenarios import use_default_steps
from simdist._src.runs.replay.core import replay
from simdist._src.runs.replay.recording import ReplayOptions
from simdist._src.runs.scenario.overrides import override
from tests.extras.planner.drawn_directions import write_trace
from tests.training.schedules.test_invariants import configure

SCHEDULES = [
    *2 * [{"name": "every_step"}],
    {"name": "diloco", "every": 3},
    {"name": "streaming_diloco", "every": 4, "fragments": 2, "delay": 2},
    {"name": "gossip"},
]
#: The parts of the long run whose means give its own sampling error.
BATCHES = 10


class Comparison(NamedTuple):
    """The planned step over the long run's minus 1, and the relative uncertainty of each."""

    name: str
    difference: float
    planned_error: float
    run_error: float

    @property
    def is_covered(self):
        return abs(self.difference) <= np.hypot(self.planned_error, self.run_error) + 1e-3


def draw_conditions(rng, period, workers, folder):
    """Return a name and the overrides of stragglers, of varying links, or of both."""
    scale = period * rng.choice([0.3, 2, 20])
    rows = [(index * scale, rng.choice([0, 0.3, 1, 1, 1]) if index else 1) for index in range(8)]
    slow = [f"{step},{rng.randrange(workers)},{rng.choice([2, 20])}\n" for step in rng.sample(range(1, 61), 3)]
    (folder / "slow.csv").write_text("step,worker,slowness\n" + "".join(slow))
    jitter = {"sigma": rng.choice([0.1, 0.5]), "every": scale, "common": rng.random() < 0.5}
    links = {"jitter": {"network.jitter": jitter}, "trace": write_trace(folder / "rates.csv", rows, period=8 * scale)}
    stragglers = {
        "lognormal": {"name": "lognormal", "sigma": rng.choice([0.1, 0.5])},
        "occasional": {"name": "occasional", "probability": rng.choice([0.005, 0.1]), "factor": 10},
        "slow steps": {"name": "trace", "path": str(folder / "slow.csv"), "repeat": True},
    }
    choices = links | {name: {"compute.stragglers": value} for name, value in stragglers.items()}
    choices["both"] = choices[rng.choice([*links])] | choices[rng.choice([*stragglers])]
    return rng.choice([*choices.items()])


def compare_seed(seed, folder, periods=1000):
    """Return the comparison of a seed's plan with a run of so many periods."""
    rng = Random(seed)
    schedule = rng.choice(SCHEDULES)
    stages = 2 if schedule["name"] == "every_step" and rng.random() < 0.3 else 1
    mesh = {"replicas": rng.choice([2, 4, 8]) // stages, "shards": 1, "stages": stages}
    changes = {"network.bandwidth": 10 ** rng.uniform(5.5, 7.5), "evaluation.every": 0}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # drawn settings are often unwise
        steady = plan(use_default_steps(override(configure("every_step", schedule=schedule, mesh=mesh), changes)))
        name, changes = draw_conditions(rng, steady.steps * steady.step_seconds, steady.scenario.workers, folder)
        scenario = override(steady.scenario, changes)
    planned = replay(steady.recorded_steps, scenario, shortcuts=True)
    run = steady.recorded_steps.repeat_cycle(scenario, ReplayOptions())(periods)
    means = (
        np.diff(run.columns["simulated_seconds"], prepend=0.0)[: periods * steady.steps].reshape(BATCHES, -1).mean(1)
    )
    mean = means.mean()
    error = 2 * means.std(ddof=1) / np.sqrt(BATCHES)
    name = f"{schedule['name']}{' in stages' * (stages > 1)}, {name}"
    return Comparison(name, planned.step_seconds / mean - 1, planned.step_error / mean, error / mean)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("start", type=int, help="the first seed")
    parser.add_argument("stop", type=int, help="the seed after the last")
    arguments = parser.parse_args()
    results = []
    for seed in range(arguments.start, arguments.stop):
        with TemporaryDirectory() as folder:
            name, difference, planned_error, run_error = result = compare_seed(seed, Path(folder))
        results.append(result)
        errors = f"plan {planned_error:.1%}, run {run_error:.1%}{'' if result.is_covered else ', not covered'}"
        print(f"seed {seed}: {name}: {difference:+.1%} ({errors})", flush=True)
    differences = np.abs([result.difference for result in results])
    covered = sum(result.is_covered for result in results)
    print(f"{covered} of {len(results)} covered; median {np.median(differences):.1%}, largest {differences.max():.1%}")


if __name__ == "__main__":
    main()
