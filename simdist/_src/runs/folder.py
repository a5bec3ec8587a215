"""The creation of a run folder and the fields of its summary that scenarios and launched scripts share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist._src.clock.communication.ledger import summarize_padding
from simdist._src.runs.storage.migration.recordings import fill_padding
from simdist._src.runs.storage.output_folder import claim_folder, create_unique_folder
from simdist._src.runs.storage.recorder import Recorder, mean_times
from simdist._src.runs.storage.step_columns import STEP_TIME_COLUMNS

if TYPE_CHECKING:
    from simdist._src.clock.communication.ledger import Ledger
    from simdist._src.clock.timing.link_traffic import LinkTraffic
    from simdist._src.runs.scenario import Scenario
    from simdist._src.runs.scenario.launch_settings import LaunchSettings


@contextmanager
def create_run_folder(
    settings: Scenario | LaunchSettings, out: Path | None, environment: dict[str, Any]
) -> Iterator[tuple[Recorder, Callable[[], None]]]:
    """Create and lock ``out`` (by default ``runs/<name>``); yield its recorder and a function that removes it again."""
    folder = out if out is not None else create_unique_folder(Path("runs") / settings.name)
    with claim_folder(folder, "run", made=out is None) as claim:
        recorder = Recorder(folder)
        with claim.initializing():
            recorder.begin(settings.to_yaml(), environment)
        yield recorder, claim.roll_back


def summarize_run(
    settings: Scenario | LaunchSettings, recorder: Recorder, ledger: Ledger, slow_links: LinkTraffic
) -> dict[str, Any]:
    """Return the fields of ``summary.json`` that follow from the settings, the step times and the ledger."""
    rows = recorder.steps
    steps = rows[-1]["step"] if rows else 0
    return {
        "name": settings.name,
        "engine": settings.engine.name,
        "workers": settings.workers,
        "steps": steps,
        "simulated_seconds": rows[-1]["simulated_seconds"] if rows else 0.0,
        **mean_times({name: [row[name] for row in rows] for name in STEP_TIME_COLUMNS}),
        "bottleneck_bytes_per_step": slow_links.count_per_step(ledger.count_transfers(), steps),
        **summarize_padding(fill_padding(ledger.count_entries())),
        "ledger_sha256": ledger.sha256(),
        **recorder.revisions,
    }
