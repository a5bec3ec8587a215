"""Record the models that Flower's strategies reach on the quadratic clients, in ``flower.json``.

Run it in an environment with Flower: ``python -m tests.extras.catalog.schedules.federated.record_flower``.
"""

import json
from pathlib import Path

import numpy as np

from tests.extras.catalog.schedules.federated.quadratics import EVERY, LR, ROUNDS, SIZES, compute_gradient


def main():
    import flwr
    from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
    from flwr.server import strategy

    def start():
        return {"initial_parameters": ndarrays_to_parameters([np.zeros(5)])}

    strategies = {
        "FedAvg": strategy.FedAvg(),
        "FedAvgM": strategy.FedAvgM(server_learning_rate=0.8, server_momentum=0.6, **start()),
        "FedMedian": strategy.FedMedian(),
        "Krum": strategy.Krum(num_malicious_clients=1),
        "FedAdagrad": strategy.FedAdagrad(eta=0.3, tau=1e-3, **start()),
    }
    recorded = {"version": flwr.__version__}
    for name, server in strategies.items():
        model = np.zeros(5)
        for number in range(1, ROUNDS + 1):
            results = []
            for client, size in enumerate(SIZES):
                w = model
                for _ in range(EVERY):
                    w = w - LR * compute_gradient(client, w)
                results.append((None, FitRes(Status(Code.OK, ""), ndarrays_to_parameters([w]), size, {})))
            (model,) = parameters_to_ndarrays(server.aggregate_fit(number, results, [])[0])
        recorded[name] = model.tolist()
    Path(__file__).with_name("flower.json").write_text(json.dumps(recorded) + "\n")


if __name__ == "__main__":
    main()
