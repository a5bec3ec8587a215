"""Every contributed method passes ``check_method`` and sends the bytes of its closed form."""

import pytest

from simdist._src.base.settings.contributed import METHODS
from simdist.testing import check_method
from tests.extras.catalog.contrib.problems import configure

STEPS = 5
#: A matrix and a bias, whose 3 rows are padded to 4 on two shards.
TEACHER = {"name": "teacher", "rows": 3, "columns": 4, "matrices": 1}
MODEL, PADDED, MATRIX = 15, 20, 16
#: Elements of a pass on a 2 x 2 mesh: each replica gathers, gathers the matrix again and scatters; then they average.
PASS = 2 * (2 * PADDED + MATRIX) + 2 * PADDED
#: One number that both groups of an axis all-reduce.
NUMBER = 2 * 2
#: Settings, mesh and the elements that all workers send.
CASES = {
    "adamomentum": ({"lr": 0.01}, (2, 2), STEPS * PASS),
    "nag_gs": ({"lr": 0.1}, (2, 2), STEPS * PASS),
    "median_clip": ({"lr": 0.1}, (2, 2), STEPS * (PASS + 2 * NUMBER)),
    "sgd_sai": ({"lr": 0.01}, (2, 2), STEPS * PASS + 2 * 2 * NUMBER),
    "psps": (
        {"initial_samples": 1, "slack": "l1"},
        (2, 2),
        STEPS * (PASS + 3 * NUMBER) + (STEPS + 1) * (PASS + 2 * MATRIX),
    ),
    "dp_ftrl": ({"bands": 3}, (2, 1), STEPS * 2 * MODEL),
    # The seed synchronizes 2 times.
    "proxskip": ({"probability": 0.5}, (2, 1), 2 * 2 * MODEL),
    "diff2": ({"restart": 4}, (3, 1), STEPS * 2 * 2 * MODEL),
    "fed_curriculum": ({"every": 2, "scoring": "both"}, (3, 1), 2 * (3 + 2) * MODEL),
    "wafl": ({"every": 2, "iterations": 2, "step_size": 0.1}, (3, 1), 2 * (3 + 2) * MODEL),
    "fsgld": ({"every": 1, "clients": 2}, (2, 1), (STEPS * 2 + 2 * 4) * MODEL),
}


@pytest.mark.slow
@pytest.mark.cover(1, ids=["quick", "dp_ftrl"])
@pytest.mark.parametrize("extent", ["quick", "full"])
@pytest.mark.parametrize(("kind", "name"), [(kind, name) for kind, names in METHODS.items() for name in names])
def test_method_passes_the_checks(kind, name, extent, warm_actors):
    """The tests of all registered optimizers and schedules cover most of what ``quick`` leaves out."""
    settings, mesh, elements = CASES[name]
    section = {kind: {"name": name, **settings}}
    scenario = configure(TEACHER, STEPS, *mesh, **({"privacy": section} if kind == "noise" else section))
    given = {} if kind == "noise" else {"workload": TEACHER, "steps": STEPS, "dtype": "float64"}
    skip = (
        set() if extent == "full" else {"ray", "repeat", "retime", *(() if kind == "optimizer" else ("resume", "plan"))}
    )
    method = getattr(scenario, kind, scenario)
    report = check_method(method, given, meshes=[mesh], sent_bytes=lambda *_: 8 * elements, ray=True, skip=skip)
    assert report.passed.keys() >= {"training", "bytes", "resume", "retime", "ray", "plan"} - skip
