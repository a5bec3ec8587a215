"""Simulate bursts of concurrent messages with simdist or SimGrid, and report the CPU seconds of each load.

A load is ``TOPOLOGY:WORKERS:CONCURRENT``. Bursts repeat until ``--messages`` have been sent, so that neither simulator
is timed on a cold start, and loading simdist's compiled kernel is reported separately.
"""

from __future__ import annotations

import argparse
import statistics
import time

from analysis.benchmarks.sides.report import report
from analysis.fidelity.simgrid.compare import Flow, Played, networks, play_here, play_there, random_flows
from simdist._src.clock.network import Network, drain, flow_solver

#: Simulated seconds between bursts; longer than any burst.
PERIOD = 100.0


def drain_bursts(network: Network, bursts: list[list[Flow]]) -> Played:
    """Simulate each burst with one call, as the round of a collective is."""
    arrivals: list[float] = []
    began = time.process_time()
    for burst in bursts:
        routes = [network.route(flow["source"], flow["target"]) for flow in burst]
        arrivals += (drain(network.sharing, routes, [flow["size"] for flow in burst]) + burst[0]["start"]).tolist()
    return Played(tuple(arrivals), time.process_time() - began)


def simulate_load(simulator: str, load: str, messages: int) -> tuple[float, float]:
    """Return a load's CPU seconds per message, and the mean simulated duration of its messages."""
    topology, workers, concurrent = load.split(":")
    network = networks(0.0, int(workers))[topology]
    bursts: list[list[Flow]] = [
        [{**flow, "start": PERIOD * burst} for flow in random_flows(network, int(concurrent), 0.0, burst)]
        for burst in range(max(1, messages // int(concurrent)))
    ]
    flows = [flow for burst in bursts for flow in burst]
    for flow in flows:  # SimGrid is given its routes in advance too.
        network.route(flow["source"], flow["target"])
    if simulator == "drain":
        played = drain_bursts(network, bursts)
    else:
        played = (play_there if simulator == "simgrid" else play_here)(network, flows)
    durations = [arrival - flow["start"] for arrival, flow in zip(played.arrivals, flows, strict=True)]
    return played.cpu_seconds / len(flows), statistics.fmean(durations)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("simulator", choices=("events", "drain", "simgrid"))
    parser.add_argument("loads", nargs="+")
    parser.add_argument("--messages", type=int, required=True)
    given = parser.parse_args()
    began = time.process_time()
    if given.simulator != "simgrid":
        flow_solver.interpreter_budget = 0
        simulate_load(given.simulator, "star:4:10", 10)
    loading = time.process_time() - began
    seconds, durations = zip(*(simulate_load(given.simulator, one, given.messages) for one in given.loads), strict=True)
    # The harness checks that "losses" agree between sides.
    report(seconds_per_message=dict(zip(given.loads, seconds, strict=True)), losses=durations, load_seconds=loading)


if __name__ == "__main__":
    main()
