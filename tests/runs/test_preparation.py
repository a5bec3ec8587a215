"""``prepare_run`` agrees with ``simdist check`` and reads each timing file once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from simdist._src.clock.timing.compute import profiles
from simdist._src.frontend.commands.check_command import check_scenario
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.preparation import prepare_run
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError


def make_scenario(folder: Path, profile: str, **sections: Any) -> Scenario:
    file = folder / "profile.yaml"
    file.write_text(profile)
    base = {"workload": "digits", "optimizer": {"name": "sgd", "lr": 0.1}, "compute": {"profile": str(file)}}
    return Scenario.from_dict({**base, **sections})


@pytest.mark.slow
def test_profile_is_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = make_scenario(tmp_path, "forward: 5ms")
    expected = build_job(scenario, build_task(scenario)).notes
    reads, profile_class = [], profiles.ProfileFile

    def count_read(path: str, seconds: Any) -> profiles.ProfileFile:
        reads.append(path)
        return profile_class(path, seconds)

    monkeypatch.setattr(profiles, "ProfileFile", count_read)
    job, _ = prepare_run(scenario)
    assert len(reads) == 1
    assert job.notes == expected
    assert any(note.startswith("compute.profile") for note in job.notes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("profile", "sections"),
    [
        ("forward: soon", {}),
        ("forward: {no_such_unit: 5ms}", {}),
        ("forward: 5ms", {"weight_decay_groups": {"no_such_parameter": 0.1}}),
        ("forward: 5ms", {"optimizer": {"name": "dion", "lr": 0.1, "rank": 100_000}}),
    ],
)
def test_check_and_run_raise_the_same_error(tmp_path: Path, profile: str, sections: dict[str, Any]) -> None:
    scenario = make_scenario(tmp_path, profile, **sections)
    with pytest.raises(InputError) as from_check:
        check_scenario(scenario)
    with pytest.raises(InputError) as from_run:
        prepare_run(scenario)
    assert str(from_run.value) == str(from_check.value)
