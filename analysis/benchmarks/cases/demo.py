"""Compare ``make demo`` in a fresh copy of the last commit with the baseline's, installation and demo separately."""

from __future__ import annotations

from analysis.benchmarks.baseline import BASELINE, read_metric
from analysis.benchmarks.case import Case, Question, Side, Size, Unit, side_command


def compare(what: str, metric: str, unit: Unit, limit: float | None) -> tuple[Question, Question]:
    """Return the metrics for a value and for its ratio to the baseline's."""
    here, there = read_metric("HEAD", metric), read_metric(BASELINE, metric)
    return (
        Question(what, here, unit),
        Question(f"{what}, over {BASELINE}", lambda found: here(found) / there(found), "x", limit),
    )


def case(size: Size) -> Case:
    return Case(
        name="demo",
        says="make demo in an empty folder",
        sides=tuple(
            Side(name, side_command("fresh_demo", name, target, "{scratch}"), f"make {target}; make demo", threads=1)
            for name, target in (("HEAD", "install-runtime"), (BASELINE, "install"))
        ),
        questions=(
            *compare("installation", "install_seconds", "s", 0.5),
            *compare("demo after installation", "demo_seconds", "s", 0.5),
            *compare("size of .venv", "installed_bytes", "B", None),
        ),
        rounds=1,
        missing="installs two environments, which a smoke test does not" if size.quick else None,
        limit_seconds=3600.0,
    )
