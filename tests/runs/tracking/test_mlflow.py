"""Names that are sent to MLflow follow its rules, and no value is lost to a collision."""

import posixpath
import re
import sys
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.runs.tracking.mlflow import MLflow, _rename
from simdist._src.runs.tracking.tracker import RunMetadata


def assert_accepted(name):
    assert re.fullmatch(r"[/\w.\- :]{1,250}", name)
    assert posixpath.normpath(name) == name != "."
    assert not name.startswith(("..", "/"))


@pytest.mark.slow
@given(st.lists(st.builds(str.__mul__, st.text("a_*?./-2é\n", max_size=5), st.sampled_from([1, 125, 300]))))
def test_any_names_become_distinct_and_valid(keys):
    values = {key: index for index, key in enumerate(keys)}
    renamed = _rename(values, {})
    assert list(renamed.values()) == list(values.values())
    for name in renamed:
        assert_accepted(name)


def test_parameters_metrics_and_tags_are_renamed():
    package = mock.Mock()
    package.Param = package.Metric = package.RunTag = lambda name, value, *rest: (name, value)
    with mock.patch.dict(sys.modules, {"mlflow": package, "mlflow.entities": package}):
        tracker = MLflow()
        tracker.begin(RunMetadata("run", "", Path(), {"groups": {"*.bias": 0, "?.bias": 1, "_.bias": 2}}))
        tracker.log(1, 0.0, {"top@1": 0.5})
        tracker.log(2, 0.0, {"top#1": 0.25, "top@1": 0.75})
        tracker.end({"final top@1": 0.75})
    params, first, second, tags = package.MlflowClient().log_batch.call_args_list
    assert dict(params.kwargs["params"]) == {"groups._.bias-2": "0", "groups._.bias-3": "1", "groups._.bias": "2"}
    assert (dict(first.args[1]), dict(second.args[1])) == ({"top_1": 0.5}, {"top_1-2": 0.25, "top_1": 0.75})
    assert dict(tags.kwargs["tags"]) == {"final top_1": "0.75"}
