"""FedZip (Malekijoo et al., arXiv 2102.01593): FedAvg with pruned, clustered and entropy-coded uploads."""

from __future__ import annotations

from simdist._src.extras.catalog.schedules.federated.base import FederatedProgram, FederatedSchedule
from simdist._src.extras.catalog.schedules.federated.messages import TensorChannel
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.schedule import schedules
from simdist._src.worker.codecs.config import get_cached_codec
from simdist._src.worker.codecs.fedzip import FedZipCodec


@schedules.register("fedzip")
class FedZip(FederatedSchedule):
    """FedZip: FedAvg whose clients prune, cluster and entropy-code each tensor of their change (arXiv 2102.01593).

    ``wire.outer`` defaults to the codec ``fedzip`` and changes its settings, as in ``fedzip(fraction=0.05)``. Downloads
    are dense, and the compression error is discarded. A client with several shards encodes each of them separately.

    Bytes: One model down and the encoded change up, per sampled client and round (docs/codecs.md#fedzip). Its size
    depends on the data, so a plan needs an estimate such as ``wire.outer: fedzip(expected_ratio=30)``.

    Checked against: The codec applied to each tensor of FedAvg's change
    (``tests/extras/catalog/schedules/test_fedzip.py``).

    Attributes:
        prune_vectors: Whether one-dimensional parameters are pruned too. The authors' code only clusters biases;
            treating the gains of normalization layers alike is our choice.
    """

    name: str = "fedzip"
    prune_vectors: bool = False

    def adapt_codecs(self, codecs: dict[str, str]) -> dict[str, str]:
        outer = vectors = codecs.get("outer", FedZipCodec.name)
        if isinstance(codec := get_cached_codec(outer), FedZipCodec) and not self.prune_vectors:
            vectors = codec.model_copy(update={"fraction": 1.0}).as_text()
        return {**codecs, "outer": outer, "outer_vectors": vectors}

    def program(self, job: Job) -> FedZipProgram:
        return FedZipProgram(job, self)


class FedZipProgram(FederatedProgram):
    """The program of FedAvg with one upload per tensor."""

    def __init__(self, job: Job, settings: FedZip) -> None:
        super().__init__(job, settings)
        pieces = self.layout.moving
        self.upload = TensorChannel(pieces, "outer_push", "grads", per_tensor=True, vector_wire="outer_vectors")
