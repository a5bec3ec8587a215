"""``simdist check`` leads with what the user set, and stays a complete scenario file."""

import sys

import pytest
import yaml

from simdist import Scenario
from simdist._src.frontend.commands.check_command import check_scenario
from simdist._src.frontend.commands.declarations.setup import check


@pytest.mark.slow
def test_the_changed_settings_and_the_roles_precede_the_defaults():
    given = {"steps": 7, "workload": {"name": "teacher"}, "optimizer": {"name": "muon", "lr": 0.1, "mu": 0.5}}
    given["network"] = {"topology": "sites"}  # whose server_bandwidth follows from the device
    scenario = Scenario.from_dict(given | {"mesh": {"shards": 1}})
    text = check_scenario(scenario)
    [changes] = yaml.safe_load(text.partition("# workers")[0].replace("# ", "")).values()
    assert changes == given
    assert text.index("role") < text.index("\nseed:")
    assert yaml.safe_load(text) == yaml.safe_load(scenario.to_yaml())


@pytest.mark.parametrize(
    ("is_terminal", "verbose", "has_all"), [(True, False, False), (True, True, True), (False, False, True)]
)
def test_a_terminal_shows_only_the_summary(tmp_path, capsys, monkeypatch, is_terminal, verbose, has_all):
    (tmp_path / "small.yaml").write_text("{workload: {name: teacher}, optimizer: {name: sgd, lr: 0.1}}")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    check(str(tmp_path / "small.yaml"), verbose=verbose)
    text = capsys.readouterr().out
    assert ("# workers: 1" in text, "\nseed:" in text, "--verbose" in text) == (True, has_all, not has_all)
