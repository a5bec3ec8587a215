"""A trace keeps names and numbers exactly, and a brief one leaves out what repeats."""

import numpy as np
import pytest

from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.runs.storage import perfetto
from simdist._src.runs.storage.perfetto import LinkUtilization, PerfettoTrace
from simdist._src.runs.storage.trace_reader import read_trace


@pytest.mark.parametrize(
    ("name", "flops"), [("größe 重み", 10**22 + 1), ('a "b"\\\n\u2028', 1 / 3), ("</script>", np.float64(1e-7))]
)
def test_an_event_is_read_as_it_was_written(tmp_path, name, flops):
    trace = PerfettoTrace(1)
    trace.add_event(ComputeOp(flops, tensor=name), [0], 0.0, 1 / 3)
    trace.write(tmp_path / "trace.json")
    [event] = [event for event in read_trace(tmp_path / "trace.json").traceEvents if event["ph"] == "X"]
    assert event["name"] == name
    assert event["args"]["flops"] == flops
    assert event["dur"] == 1 / 3 * 1e6


def write_steps(folder, names):
    """Write a trace with one operation per step and six links of rising load, and read it again."""
    trace = PerfettoTrace(1)
    for step, name in enumerate(names, 1):
        trace.add_event(ComputeOp(1, tensor=name), [0], step, step + 1, step=step)
    percent = np.array([np.arange(1.0, 7.0), np.zeros(6)])
    trace.add_link_use([f"link {number}" for number in range(6)], LinkUtilization(np.array([0.0, 1.0]), percent))
    trace.write(folder / "trace.json")
    return read_trace(folder / "trace.json")


def test_a_trace_has_each_step_and_the_busiest_links(tmp_path, monkeypatch):
    monkeypatch.setattr(perfetto, "MAX_TRACE_LINKS", 4)
    trace = write_steps(tmp_path, "aaba")
    assert [event["args"]["step"] for event in trace.traceEvents if event["ph"] == "X"] == [1, 2, 3, 4]
    assert {event["name"][-1] for event in trace.traceEvents if event["ph"] == "C"} == {*"2345"}
    assert [*trace.otherData.load.values()] == [1, 2, 3, 4, 5, 6]
