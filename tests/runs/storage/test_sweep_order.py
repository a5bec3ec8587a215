"""Runs are ordered as their sweep file lists the methods and the values."""

import pytest

from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.runs.storage.sweep_order import sweep_sort_key

OVER = {"optimizer": ["sgd", {"name": "adamw", "lr": 0.2}, {"name": "adamw"}], "seed": [7, 3]}


@pytest.mark.parametrize(
    ("label", "optimizer", "seed", "place"),
    [
        ("B", {"name": "sgd", "lr": 0.2}, 3, [0, 0, 1]),
        ("A", {"name": "adamw", "lr": 0.2}, 7, [1, 1, 0]),
        ("A", {"name": "adamw", "lr": 0.1}, 7, [1, 2, 0]),
        ("unlisted", {"name": "muon"}, 1, [2, 3, 2]),
    ],
)
def test_a_run_has_the_place_of_the_first_value_that_fits(tmp_path, label, optimizer, seed, place):
    scenario = {"label": label, "optimizer": optimizer, "seed": seed}
    assert sweep_sort_key(tmp_path)(scenario) == [0]
    (tmp_path / "sweep.yaml").write_text(dump_yaml({"base": {}, "methods": {"B": {}, "A": {}}, "over": OVER}))
    assert sweep_sort_key(tmp_path)(scenario) == place
