"""A tiny decoder with Orth-Dion on two replicas, for the tests of compression by role and of factor codecs."""

from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

DECODER = {"name": "decoder", "width": 16, "depth": 1, "heads": 2, "hidden": 20, "vocabulary": 256}


def make_scenario(settings):
    base = {
        "steps": 3,
        "workload": {**DECODER, "context": 8, "batch": 2, "validation_batches": 1},
        "mesh": {"replicas": 2},
        "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2},
        "compute": {"device": "cpu-core"},
        "engine": {"threads": 1},
    }
    return override(Scenario.from_dict(base), settings)
