"""Compare the driver of a study on a cluster with the same study without one."""

from __future__ import annotations

from operator import itemgetter

from analysis.benchmarks.case import Case, Metric, Question, Side, Size, side_command

CPU = Metric("CPU time", itemgetter("driver_cpu_seconds"))
TINY = ("--set=steps=5", "--set=rungs=[]", "--set=workload.validation_batches=1")


def case(size: Size) -> Case:
    options = TINY if size.quick else ()
    places = {"cluster": "with the address of a node with two CPUs", "alone": "one run at a time, without Ray"}
    sides = (
        Side(name, side_command("driver_share", name, "{scratch}", *options), says, threads=1, once=True)
        for name, says in places.items()
    )
    return Case(
        name="driver_share",
        says="the driver of scenarios/scaling.py --quick on a cluster, against the whole study without one",
        sides=tuple(sides),
        questions=(Question("The driver of `scaling.py --quick`", "cluster", "alone", (CPU,)),),
        rounds=1,
        agree=(("alone", "cluster"),),
        tolerance=0.0,
        limit_seconds=1200,
    )
