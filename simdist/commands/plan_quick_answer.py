"""The first answer of ``simdist plan --compare`` if the same question was asked before about another link.

It replays the cached recordings of that ranking's rows, which needs no PyTorch. A few rows, such as the pipeline's, may
have a better layout on the new link, so the full ranking follows, and is the result.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from simdist.errors import InputError
from simdist.files.import_trust import block_scenario_imports
from simdist.machine.forked_call import start_forked
from simdist.machine.terminal import print_notice
from simdist.planner.cache_entries import build_key, is_cache_enabled, parse_steps, read_entry, write_entry
from simdist.runs.replay.core import replay
from simdist.runs.site_options import SiteOptions
from simdist.runs.site_specs import parse_link
from simdist.scenario.overrides import override
from simdist.scenario.timing_config import Conditions
from simdist.units import format_time

if TYPE_CHECKING:
    from simdist.planner.core import RunEstimate


class QuickAnswer:
    """The ranking of an earlier question on the link of this one, which is printed by another process.

    Args:
        question: the plain values of all other options that change the plans.
    """

    def __init__(self, sites: SiteOptions, *question: object) -> None:
        self._link = sites.link
        self._key = None
        self._wait: Callable[[], bool] | None = None
        self._is_printed = False
        if is_cache_enabled() and sites.link and not any(spec.link for spec in sites.specs):
            gpus = [sites.sites, sites.gpus_per_site, [spec.gpus.model_dump(mode="json") for spec in sites.specs]]
            self._key = build_key(question, gpus, sorted(parse_link(sites.link)))
        if self._key is not None and (earlier := read_entry(self._key, dict)) is not None:
            self._wait = start_forked(partial(_print_ranking, earlier, sites.link))

    def wait(self) -> bool:
        """Return whether there was an answer, once it is printed."""
        if self._wait is not None:
            self._is_printed = self._wait()
            self._wait = None
        return self._is_printed

    def store(self, rows: Sequence[tuple[str, RunEstimate]]) -> None:
        """Keep the label and estimate of each row that fits in memory for the next question."""
        from simdist.planner.recording_cache import find_recording_key

        stored = []
        for label, estimate in rows:
            conditions = Conditions(
                **{section: getattr(estimate.scenario, section) for section in Conditions.model_fields}
            )
            key = find_recording_key(estimate.scenario)
            stored.append([label, key, conditions.to_dict(), estimate.global_batch])
        if self._key is not None and stored and all(key for _, key, *_ in stored):
            write_entry(self._key, {"link": self._link, "rows": stored})


def _print_ranking(earlier: dict[str, Any], link: str | None) -> bool:
    """Print the rows of an earlier ranking in their order on ``link``, unless one of their recordings is gone."""
    timed = []
    for label, key, settings, batch in earlier["rows"]:
        recording = read_entry(key, lambda data: parse_steps(data["steps"]))
        if recording is None:
            return False
        try:
            with block_scenario_imports():  # an entry is data
                conditions = override(Conditions.model_validate(settings), parse_link(link))
                seconds = replay(recording, conditions, shortcuts=True).step_seconds
        except InputError:  # the full ranking reports it
            return False
        timed.append((seconds / batch, label, format_time(float(f"{seconds:.3g}"))))
    timed.sort(key=lambda row: row[0])
    least, winner, _ = timed[0]
    lines = [f"Fastest in the layouts that were chosen for {earlier['link']}: {winner}. The full ranking follows."]
    lines += [f"  {label}: {step} per step, {least / cost:.3g}x its throughput" for cost, label, step in timed]
    print_notice("\n".join(lines))
    return True
