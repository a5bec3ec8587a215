"""FedZip's codec (Malekijoo et al., arXiv 2102.01593): top-z pruning, k-means quantization and entropy coding."""

from __future__ import annotations

from typing import ClassVar, Literal, Self

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.compute_types import CodingCost
from simdist._src.base.settings import IterationCount, PositiveFraction, PositiveInt
from simdist._src.worker.codecs.codec import Messages, Noise, codecs
from simdist._src.worker.codecs.sparse import TopK
from simdist._src.worker.codecs.symbol_coding import SYMBOL_CODES, Symbols, read_integers, write_integers
from simdist._src.worker.codecs.topk_selection import TopKChunks, topk_indices
from simdist._src.worker.codecs.variable_length import VariableLengthCodec

_CENTROID_DTYPE = np.dtype("<f4")
_MAX_CLUSTERS = 256


@codecs.register("fedzip")
class FedZipCodec(VariableLengthCodec):
    """FedZip: top-z pruning, k-means with 3 clusters, and Huffman or address coding (arXiv 2102.01593).

    The pruned message, including its zeros, is clustered by Lloyd's algorithm from centroids that are evenly spaced
    between its extremes. Every element arrives as its centroid, so pruned ones are only close to zero. With at most k
    distinct values, those are the centroids. A message with a NaN or an infinity arrives as NaN.

    Bytes: A message of d elements takes ``1 + 4 k + ceil((k ceil(log2(d + 1)) + b) / 8)`` bytes: the choice of code,
    the k centroids in float32, the size of each cluster, and b bits that assign the elements to clusters. See
    docs/collectives.md#variable-length-payloads.

    Deviations: The defaults are those of malekijoo/FedZip, which only estimates sizes; simdist encodes the message and
    counts all headers. The codec prunes every message, whereas the schedule ``fedzip`` spares biases.

    Checked against: Plain pruning and k-means, and the length of zlib's Huffman code
    (``tests/worker/codecs/test_variable_length.py``).

    Attributes:
        fraction: Fraction z of the elements that pruning keeps, rounded up.
        clusters: Number of centroids k, from 2 to 256.
        iterations: Iterations of Lloyd's algorithm.
        code: ``huffman`` (1, 2 and 2 bits for three clusters), ``addresses`` (``ceil(log2 d)`` bits for each element
            outside the largest cluster), ``differences`` (the gaps between those addresses) or the ``smallest`` for
            each message. Gaps use a Rice code, which is our choice: the authors count their bits without delimiters.
    """

    name: ClassVar[str] = "fedzip"

    fraction: PositiveFraction = 0.2
    clusters: PositiveInt = 3
    iterations: IterationCount = 4
    code: Literal["smallest", "huffman", "addresses", "differences"] = "smallest"

    @model_validator(mode="after")
    def _check_clusters(self) -> Self:
        if not 2 <= self.clusters <= _MAX_CLUSTERS:
            raise ValueError(f"got clusters = {self.clusters}; expected 2 to {_MAX_CLUSTERS}")
        return self

    def compress(self, x: Tensor, noise: Noise) -> Tensor:
        centroids, symbols = self._quantize(x.cpu())
        counts = np.bincount(symbols, minlength=self.clusters)
        candidates = {
            number: code.write(symbols, counts.tolist())
            for number, (name, code) in enumerate(SYMBOL_CODES.items())
            if self.code in ("smallest", name)
        }
        best = min(candidates, key=lambda number: len(candidates[number]))
        bits = np.concatenate([write_integers(counts, len(x).bit_length()), candidates[best]])
        header = centroids.astype(_CENTROID_DTYPE).view(np.uint8)
        return torch.from_numpy(np.concatenate([np.array([best], np.uint8), header, np.packbits(bits)]))

    def decompress(self, data: Tensor, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        raw, body = data.cpu().numpy(), 1 + self.clusters * _CENTROID_DTYPE.itemsize
        counts, bits = read_integers(np.unpackbits(raw[body:]), length.bit_length(), self.clusters)
        symbols = list(SYMBOL_CODES.values())[raw[0]].read(bits, counts.tolist())
        centroids = raw[1:body].copy().view(_CENTROID_DTYPE)
        return torch.from_numpy(centroids.take(symbols)).to(data.device, dtype)

    def encode_cost(self, sent: Messages) -> CodingCost:
        # NumPy's work is not counted. Each of Lloyd's iterations reads the message and compares it with every centroid.
        # Coding takes one more pass.
        passes = self.iterations + 1
        cost = CodingCost(
            passes * self.clusters * sent.numbers, passes * sent.plain_bytes + sent.payload_bytes, 2 * passes
        )
        return cost if self.fraction == 1 else cost + TopK(fraction=self.fraction).estimate_cost(sent, encodes=True)

    def _quantize(self, x: Tensor) -> tuple[NDArray[np.float64], Symbols]:
        """Prune and cluster a message, and return the centroids and each element's cluster."""
        if not x.abs().max() <= torch.finfo(torch.float32).max:
            return np.full(self.clusters, np.nan), np.zeros(len(x), np.uint8)
        count = TopKChunks.of(len(x), None, self.fraction, None).kept
        if count == len(x):
            return _cluster(x.double().numpy(), np.ones(count), self.clusters, self.iterations)
        # One weighted point stands for all the pruned zeros.
        kept = topk_indices(x, count)
        points, weights = np.append(x[kept].double().numpy(), 0.0), np.append(np.ones(count), len(x) - count)
        centroids, assigned = _cluster(points, weights, self.clusters, self.iterations)
        symbols = np.full(len(x), assigned[-1], np.uint8)
        symbols[kept.numpy()] = assigned[:-1]
        return centroids, symbols


def _cluster(
    points: NDArray[np.float64], weights: NDArray[np.float64], clusters: int, iterations: int
) -> tuple[NDArray[np.float64], Symbols]:
    """Return the centroids of weighted one-dimensional k-means and each point's cluster."""
    distinct = np.unique(points)
    if len(distinct) <= clusters:
        return np.pad(distinct, (0, clusters - len(distinct))), np.searchsorted(distinct, points).astype(np.uint8)
    centroids, weighted = np.linspace(distinct[0], distinct[-1], clusters), weights * points
    for _ in range(iterations):
        assigned = np.searchsorted((centroids[:-1] + centroids[1:]) / 2, points)
        # bincount adds in index order, so the sums do not depend on the processor.
        sizes, sums = np.bincount(assigned, weights, clusters), np.bincount(assigned, weighted, clusters)
        centroids = np.divide(sums, sizes, out=centroids, where=sizes > 0)  # An empty cluster keeps its centroid.
    return centroids, assigned.astype(np.uint8)
