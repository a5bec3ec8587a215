"""A pickle finds its classes under their former module paths, which nothing else makes importable."""

import pytest

SCRIPT = """
import pickle, sys
import simdist.optim

def load(path):
    return pickle.loads(b"csimdist.%s\\n%s\\n." % tuple(path.encode().split(b":")))

assert "simdist.optimizers.lion" not in sys.modules
assert load(sys.argv[1]).__module__.startswith("simdist._src.extras.real_jobs.")
assert load("optimizers.lion:Lion") is simdist.optimizers.Lion
assert load("optimizers.normuon:NorMuon") is simdist.optimizers.NorMuon
assert load("optim.optimizer:OrthDion") is simdist.optim.OrthDion
assert simdist.program.random.__name__ == "simdist.program.random"
"""
ENTRIES = [
    "optim.optimizer:RuleOptimizer",
    "optim.local_updates:LocalUpdateOptimizer",
    "optim.streaming_updates:StreamingOptimizer",
    "optim.scheduler:UpdateScheduler",
]


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("first", ENTRIES)
def test_the_first_class_of_a_pickle_registers_the_former_paths(warm_python, first):
    result = warm_python.run("-c", SCRIPT, first)
    assert result.returncode == 0, result.stderr
