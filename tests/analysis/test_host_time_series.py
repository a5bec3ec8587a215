"""The table of measured steps with and without the host's time."""

import pandas as pd

from analysis.fidelity.host_time.__main__ import SCENARIO, STEPS, render_results


def test_the_errors_of_known_steps():
    rows = [("A", 0, 2, 2.2, 0.6), ("A", 0, 1, 0.7, 0), ("A", 0, 1, 1, 0), ("A", 100, 1, 1.5, 0.25)]
    table = render_results(pd.DataFrame(rows, columns=["layout", "rate", "measured", "predicted", "host"]))
    loopback, throttled = table.splitlines()[2:]
    assert loopback == "| Loopback: A | 3 | 10.0%, -30.0% | 20.0%, -30.0% |"
    assert throttled.endswith("| 1 | 50.0%, +50.0% | 25.0%, +25.0% |")


def test_the_manual_shows_the_committed_results():
    assert render_results(pd.read_csv(STEPS)) in (SCENARIO.parents[1] / "docs" / "measure.md").read_text("utf-8")
