"""Federated methods on non-IID digits: which reaches a loss first at which upload rate?

    python scenarios/federated_uplink.py

Five of 40 clients train in each round, and download at 20 Mbit/s. All methods use the same local learning rate and
otherwise their defaults; none is tuned.
"""

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario, Sweep
from simdist.network import ClientServer
from simdist.optimizers import SGD
from simdist.schedules import FedAvg
from simdist.workloads import Digits

UPLOADS = ["10kbit/s", "100kbit/s", "1Mbit/s", "10Mbit/s", "100Mbit/s"]
ROUND = {"clients": 40, "every": 10}


def scenario() -> Scenario:
    return Scenario(
        name="federated-uplink",
        steps=400,
        workload=Digits(hidden=64, depth=1, batch=16, partition={"name": "dirichlet", "alpha": 0.1}),
        mesh=MeshSettings(replicas=1 + 5),  # the server and the clients of one round
        optimizer=SGD(lr=0.05),
        schedule=FedAvg(**ROUND),
        network=ClientServer(bandwidth="1Mbit/s", download="20Mbit/s", latency="20ms"),
        # A small model on slow devices has about the compute-to-traffic ratio of a larger model on phones.
        compute=ComputeSettings(device="custom", peak_flops=1e8, mfu=1.0),
    )


def sweep() -> Sweep:
    names = {
        "FedAvg": "fedavg",
        "FedProx": "fedprox",
        "SCAFFOLD": "scaffold",
        "FedSpeed": "fedspeed",
        "Delta-SGD": "delta_sgd",
        "FedZip": "fedzip",
    }
    methods = {label: {"schedule": {"name": name, **ROUND}} for label, name in names.items()}
    return Sweep(name="federated-uplink", base=scenario(), methods=methods)


if __name__ == "__main__":
    simdist.main(retime={"network.bandwidth": UPLOADS}, report=True)
