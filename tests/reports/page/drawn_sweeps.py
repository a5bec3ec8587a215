"""Small sweeps with drawn methods, devices, overlap and links, and their times from ``simdist retime``."""

import math
import random
from dataclasses import dataclass

import numpy as np
import pyarrow.parquet

import simdist
from simdist._src.base.settings.units import parse_time
from simdist._src.runs.retime.runner import retime_run
from simdist._src.runs.scenario.overrides import parse_set
from simdist._src.runs.site_options import SiteOptions

STEPS = 8
AUXILIARY = {"auxiliary": {"lr": 0.01}}
#: Validation falls on synchronizations or scores each replica, so that no time includes an exchange that was not sent.
METHODS = {
    "AdamW": {},
    "int8": {"compression.replicas": {"name": "error_feedback", "codec": "int8"}},
    "Muon": {"optimizer": {"name": "muon", "lr": 0.03, **AUXILIARY}},
    "Rank 2": {"optimizer": {"name": "orth_dion", "lr": 0.05, "rank": 2, "form": "momentum", **AUXILIARY}},
    "Rank 8": {"optimizer": {"name": "orth_dion", "lr": 0.05, "rank": 8, **AUXILIARY}},
    "PowerSGD": {"compression.replicas": {"name": "powersgd", "rank": 2, "start": 3}},
    "DiLoCo": {"schedule": {"name": "diloco", "every": 2}},
    "Gossip": {"schedule": {"name": "gossip"}, "evaluation.of": "each"},
    "Slow": {"optimizer": {"name": "sgd", "lr": 1e-3}},
    "Diverging": {"optimizer": {"name": "sgd", "lr": 1e30, "momentum": 0.9}},
}
OVERLAPS = [
    {"policy": "none"},
    {"policy": "fsdp"},
    {"policy": "dataflow"},
    {"policy": "dataflow", "buckets": 1},
    {"policy": "dataflow", "buckets": "auto", "in_turn": False},
    *[{"policy": "dataflow", "buckets": "auto"}] * 4,
]


@dataclass
class DrawnSweep:
    """Trained runs by method and seed, and the options with which they are reported.

    Attributes:
        grid: the values of ``--retime``.
        link: the value of ``--link``, if any.
        latency: the one-way seconds between the sites, under these options.
        route_links: that latency, divided by ``network.latency``.
    """

    folder: object
    runs: dict
    grid: dict
    link: str | None
    sites: int
    latency: float
    route_links: int
    draw: random.Random

    def list_options(self):
        options = [f"--retime={key}={','.join(map(str, values))}" for key, values in self.grid.items()]
        return [*options, *(["--link", self.link, "--sites", self.sites] if self.link else [])]

    def retime(self, label, rate, settings):
        """Return the steps of each of a method's seeds at a bandwidth, under the request and further settings."""
        over = {key: values[:1] for key, values in self.grid.items()}
        over |= {key: [value] for key, value in {**settings, "network.bandwidth": rate}.items()}
        sites = SiteOptions()
        if self.link:
            one_way = self.latency
            if "network.latency" in over:
                one_way = self.route_links * parse_time(over.pop("network.latency")[0])
            sites = SiteOptions(sites=self.sites, link=f"{over.pop('network.bandwidth')[0]}bit/s,{one_way}s")
        tables = []
        for run in self.runs[label]:
            [folder] = retime_run(run.folder, over, self.folder.with_name("reference"), sites=sites).folders
            tables.append(pyarrow.parquet.read_table(folder / "steps.parquet").to_pandas())
        return tables


def draw_sweep(seed, folder):
    """Train two to four drawn methods."""
    draw = random.Random(seed)
    shards = draw.choice([1, 1, 2])
    topology = draw.choice(["sites", "two-level", *["star"] * (shards == 1)])
    sizes = {"sites": {"site_size": shards}, "two-level": {"island_size": shards}, "star": {}}
    network = {"topology": topology, "bandwidth": draw.choice([1e7, 1e8, 1e9]), **sizes[topology]}
    network["latency"] = draw.choice(["20us", "200us", "2ms", "30ms"])
    network |= draw.choice([{}, {}, {"wan_window": "20kB"}])
    base = {
        "steps": STEPS,
        "workload": {"name": "byte_gpt", "width": 32, "depth": draw.choice([1, 2, 4]), "heads": 2, "context": 16}
        | {"batch": 4, "validation_batches": 1},
        "mesh": {"replicas": draw.choice([2, 2, 3]), "shards": shards},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "network": network,
        "compute": {"device": draw.choice(["cpu-core", "cpu-core", "h100", "a100"])},
        "overlap": draw.choice(OVERLAPS),
        "evaluation": {"every": 2},
        "engine": {"name": "stacked"},
    }
    labels = draw.sample([*METHODS][:-2], draw.choice([2, 2, 3])) + draw.choice([[], [], ["Slow"], ["Diverging"]])
    methods = {label: dict(METHODS[label]) for label in labels}
    if draw.random() < 0.25:
        methods[labels[1]]["overlap"] = draw.choice(OVERLAPS)
    seeds = {"seed": [0, 1]} if draw.random() < 0.2 else {}
    sweep = simdist.Sweep(base=simdist.Scenario.from_dict(base), methods=methods, over=seeds)
    trained = simdist.sweep(sweep, out=folder, progress=False)
    grid = {"network.bandwidth": sorted(draw.sample([1e6, 1e7, 1e8, 1e9, 1e10], draw.choice([2, 3])))}
    latency = draw.choice(["100us", "20ms"])
    request = draw.choice(["", "", "latency", "link", "device"])
    if request in ("latency", "device"):
        grid |= {"network.latency": [latency]} if request == "latency" else {"compute.device": ["h100"]}
    link = f"{grid['network.bandwidth'][0]:.0f}bit/s,{latency}" if request == "link" else None
    runs = {label: [*trained[label]] for label in labels}
    route_links = 1 if topology == "sites" or link else 2
    one_way = route_links * parse_time(grid.get("network.latency", [network["latency"]])[0])
    sites = base["mesh"]["replicas"]
    return DrawnSweep(folder, runs, grid, link, sites, parse_time(latency) if link else one_way, route_links, draw)


def read_settings(data):
    """Return, by method, the settings with which a report says that it has retimed the runs."""
    rows = data.get("timing_settings", [])
    return {row["method"]: parse_set(row["retimed with"].split()) for row in rows}


def time_to_target(tables, target):
    """Return the geometric mean over seeds of the seconds at which the validation loss first falls to a target."""
    logs = []
    for table in tables:
        curve = table.dropna(subset="val_loss")
        losses = curve.val_loss.to_numpy()
        seconds = curve.simulated_seconds.to_numpy()
        if not (losses <= target).any():
            return math.inf
        first = int(np.argmax(losses <= target))
        pair = [first, max(0, first - 1)]
        logs.append(math.log(np.interp(target, losses[pair], seconds[pair]) if first else seconds[0]))
    return math.exp(np.mean(logs))
