"""A trace keeps names and numbers exactly."""

import numpy as np
import pytest

from simdist.communication.descriptors import ComputeOp
from simdist.results.io.perfetto import PerfettoTrace
from simdist.results.io.trace_reader import read_trace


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
