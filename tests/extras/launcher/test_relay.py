"""The parts that connect hosts on several nodes, driven without Ray."""

import os
from contextlib import closing
from multiprocessing import Pipe
from types import SimpleNamespace

import pytest
import torch

from simdist._src.base.errors import WorkersLost
from simdist._src.extras.launcher.driver.script_hosts import HostReport, OutputPipe, _collect_reports
from simdist._src.extras.launcher.protocol import Exit, Outcome
from simdist._src.extras.launcher.relay import HostLink, RemoteRank, deliver_frame
from tests.extras.launcher.test_hub import Port


@pytest.fixture
def links():
    first, second = Pipe()
    with closing(first), closing(second):
        yield HostLink(first, range(2, 4)), HostLink(second, range(2, 4))


def test_outputs_and_replies_reach_their_ranks_in_order(links):
    hub, host = links
    ports = [Port(), Port()]
    shared = torch.arange(600_000.0)[::2]  # larger than a socket's buffer, and not contiguous
    own = torch.ones(3, dtype=torch.bfloat16)
    RemoteRank(2, hub).write("call", shared)
    RemoteRank(3, hub).write("call", shared)
    RemoteRank(3, hub).write("call", own)
    RemoteRank(2, hub).reply(7)
    for _ in range(4):
        deliver_frame(host, ports)
    torch.testing.assert_close([port.outputs for port in ports], [[shared], [shared, own]], rtol=0, atol=0)
    assert ports[0].outputs[0] is ports[1].outputs[0]
    assert ([port.replies for port in ports], host.closed) == ([[7], []], False)


def test_a_lost_host_ends_all_its_ranks(links):
    hub, host = links
    host.connection.close()
    frames = list(hub.receive())
    assert [(rank, type(message), bool(message.error)) for rank, message, _ in frames] == [
        (2, Exit, True),
        (3, Exit, True),
    ]
    assert hub.closed


def test_output_is_passed_on_in_whole_lines():
    pipe = OutputPipe()
    os.write(pipe.writer, b"one\ntwo\nthr")
    assert [pipe.take(False) for _ in range(3)] == [b"one\ntwo\n", b"thr", b""]
    os.write(pipe.writer, b"ee\nfour")
    assert pipe.take(True) == b"ee\nfour"
    os.close(pipe.reader)
    os.close(pipe.writer)


def collect(*hosts):
    """Return the messages of hosts that each give a list of reports, or are lost."""
    reports = [iter(host) for host in hosts]

    def wait_for(requests, indices):
        if isinstance(report := next(reports[indices[0]]), Exception):
            raise report
        return [report]

    def submit_one(index, method, stop):
        assert not stop

    group = SimpleNamespace(submit=lambda method, stop: hosts, submit_one=submit_one, wait_for=wait_for)
    return list(_collect_reports(group, 1, ["mixed"]))


def test_the_outcome_is_the_hubs_and_the_output_is_everyones(capfd):
    hub = [HostReport(["step 1"], b"a", b"", None), HostReport(["step 2"], b"c", b"", Outcome(None, ("note",)))]
    other = [
        HostReport([], b"b", b"warning", None),
        HostReport([], b"", b"", None),
        HostReport([], b"d", b"", Outcome(None)),
    ]
    assert collect(hub, other) == ["step 1", "step 2", Outcome(None, ("note", "mixed"))]
    assert capfd.readouterr() == ("abcd", "warning")


def test_a_lost_actor_matters_only_if_the_hub_did_not_finish():
    lost = [WorkersLost("lost")]
    assert collect([HostReport([], b"", b"", Outcome(None))], lost) == [Outcome(None, ("mixed",))]
    for hosts in ([[HostReport([], b"", b"", Outcome("a rank is gone"))], lost], [lost, []]):
        with pytest.raises(WorkersLost):
            collect(*hosts)
