"""Small staged runs for the pipeline tests."""

import simdist
from simdist._src.runs.scenario import Scenario

BATCH, CONTEXT, WIDTH, VOCABULARY = 2, 8, 16, 257
DECODER = {
    "name": "decoder",
    "width": WIDTH,
    "depth": 4,
    "heads": 2,
    "hidden": 24,
    "vocabulary": VOCABULARY,
    "context": CONTEXT,
    "batch": BATCH,
    "validation_batches": 3,
}
#: Equal stages: four matrices and nothing else.
TEACHER = {"name": "teacher", "rows": 8, "columns": 8, "matrices": 4, "bias": False, "heterogeneity": 0.1}
FREE_NETWORK = {"bandwidth": 1e18, "latency": 0, "collectives": "ring"}


def configure(**changes):
    settings = {
        "steps": 2,
        "dtype": "float64",
        "workload": DECODER,
        "optimizer": {"name": "sgd", "lr": 0.1},
        "network": FREE_NETWORK,
        "compute": {"device": "custom", "peak_flops": 1e7, "mfu": 1.0},
    }
    return Scenario.from_dict({**settings, **changes})


def train(tmp_path, **changes):
    folder = tmp_path / f"run{len(list(tmp_path.iterdir()))}"
    return simdist.run(configure(**changes), folder, progress=False)


def sum_bytes(run, purpose):
    return run.ledger[run.ledger.purpose == purpose].sent_bytes_total.sum()
