"""Settings that were stored before format 9 keep the data order, split and files that they had."""

import pytest

from simdist import Scenario
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.migration.changed_defaults import find_former_defaults
from simdist._src.runs.storage.migration.steps import upgrade_settings

ADDED = ("sampling", "validation", "families", "holdout", "separate_documents")
ORDER = {"sampling": "replacement"}
FILES = ORDER | {"families": "all", "holdout": "end"}
DECODER = {"name": "decoder", "width": 4, "depth": 1, "heads": 1, "hidden": 4, "vocabulary": 256}


@pytest.mark.parametrize(
    ("workload", "former"),
    [
        ({"name": "byte_gpt"}, ORDER),
        ({"name": "byte_gpt", "corpus": "s3://bucket/books"}, FILES),
        (DECODER | {"corpus": "file:/web"}, FILES),
        ({"name": "transformers", "model": "gpt2", "corpus": "file:/web"}, FILES | {"separate_documents": False}),
        ({"name": "module", "model": "mine:model", "loss": None, "dataset": "mine:data"}, ORDER),
        ({"name": "digits"}, ORDER),
        ({"name": "teacher"}, {}),
    ],
)
def test_a_stored_workload_and_its_subclass_keep_their_data(workload, former):
    current = Scenario.from_dict({"steps": 1, "workload": workload, "optimizer": {"name": "sgd", "lr": 0.1}}).to_dict()
    expected = current["workload"] | former
    kept = ("validation",) if workload["name"] == "module" else ()
    stored = {key: value for key, value in current["workload"].items() if key not in ADDED or key in kept}
    assert Scenario.from_dict({**current, "format_version": 8, "workload": stored}).to_dict()["workload"] == expected
    subclass = {"name": "mine.py:Mine"}
    assert upgrade_settings({"format_version": 8, "workload": stored | subclass})["workload"] == expected | subclass

    if workload["name"] not in ("digits", "teacher"):
        former = former | {"validation_batches": 16}
    given = flatten_config(current)
    overrides = flatten_config({"workload": former})
    found = find_former_defaults(given | overrides, given, 1e9, 8)
    assert {key: value for key, value in found.items() if key.startswith("workload.")} == overrides
    assert find_former_defaults(given | overrides, given, 1e9, 9) == {}
