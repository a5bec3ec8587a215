"""The short low-communication scenario has the settings that its study chose."""

import json

from analysis.findings.recompute import read
from scenarios import low_communication, low_communication_study
from simdist.scenario.loading import override


def test_short_scenario_has_the_tuned_settings():
    study, short = low_communication_study.study(), low_communication.sweep()
    chosen = read("low_communication", "tuning").query("chosen")
    assert [*short.methods] == [*study.methods]
    for method, settings in zip(chosen.method, chosen.settings, strict=True):
        tuned = override(study.base, {**study.methods[method], **json.loads(settings)}).to_dict()
        found = override(short.base, short.methods[method]).to_dict()
        for section in ("optimizer", "schedule", "wire", "compression"):
            assert found[section] == tuned[section], (method, section)
