"""Whether a study can begin: everything that can be said of its methods, grids and networks without a step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist.errors import InputError
from simdist.runs.sweep.grid import combined
from simdist.scenario import Scenario
from simdist.scenario.link_rates import check_delays, check_followed
from simdist.studies.settings import StudySettings, TuningSettings
from simdist.studies.tuning import Candidate, candidates


def check_study(study: StudySettings) -> list[Candidate]:
    """Return a study's methods, after all was looked for that would stop one of their runs, or its pricing.

    Raises:
        InputError: naming the method.
    """
    methods = candidates(study.base, study.methods, study.tuning or TuningSettings())
    for method in methods:
        try:
            _check_networks(method.scenario, study.networks)
        except InputError as error:
            raise InputError(f"networks, for method {method.label!r}: {error}") from None
    return methods


def _check_networks(scenario: Scenario, networks: Mapping[str, list[Any]]) -> None:
    if not networks:
        return
    if not scenario.schedule.timeless:
        raise InputError(
            f"got {', '.join(networks)} with schedule {scenario.schedule.name!r}, which learns otherwise under another "
            "network, so that no run can be priced anew; expected no networks, or one method for each"
        )
    priced = [point.scenario for point in combined(scenario, networks)]
    for one in priced:
        one.network.network(one.workers)
    if "network.bandwidth" in networks:
        check_followed(priced, scenario.network.bandwidth)
    if "network.latency" in networks:
        check_delays(priced, scenario.network.latency)
