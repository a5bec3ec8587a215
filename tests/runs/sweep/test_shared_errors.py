"""An error that ends several runs of a sweep is not repeated for each."""

import sys

from tests.runs.resumed_runs import call  # noqa: F401


def test_missing_extra_is_named_at_the_first_failure_and_in_the_final_error(call, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setitem(sys.modules, "transformers", None)
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text('{"model_type": "gpt2"}')
    scenario = "steps: 1\noptimizer: {name: sgd, lr: 0.1}\nworkload: {name: transformers, model: ./model}\n"
    (tmp_path / "s.yaml").write_text(scenario)
    status, printed, errors = call("sweep", "s.yaml", "--over", "seed=0,1,2", "--out", "swept")
    assert (status, (printed + errors).count("[transformers]")) == (3, 2), errors
    assert "seed=0; seed=1; seed=2: " in errors
