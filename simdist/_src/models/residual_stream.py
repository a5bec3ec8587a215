"""The description of a decoder's residual stream, for methods that constrain it or change its basis."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

#: Appended to the name of a norm's gain, this names an optional parameter (see :func:`normalize_by_metric`).
METRIC_SUFFIX = ".metric"


class ResidualStream(NamedTuple):
    """The names of the parameters that touch the stream ``[batch, context, width]`` of a pre-norm decoder.

    The stream starts as the sum of the embeddings. Each branch normalizes it, applies readers and adds the output of
    its writers. The output head is a last norm with a reader.

    Attributes:
        token_table: The token embeddings, [vocabulary, width].
        position_table: The learned position embeddings, [positions, width], if any.
        writers: The matrices [width, fan_in] and biases [width] whose outputs are added to the stream.
        readers: The matrices [fan_out, width] that are applied to the normalized stream. A tied head is listed under
            the name of ``token_table``.
        norm_gains: The gains [width] of the norms, which start at one. A norm must use :func:`normalize_by_metric` in
            place of its gain if the parameters include the gain's name with :data:`METRIC_SUFFIX`.
        norm_biases: The biases [width] of the norms if they are LayerNorms; empty for RMSNorms.
        read_tokens: Returns a batch's input tokens, [batch, context].
    """

    token_table: str
    position_table: str | None
    writers: tuple[str, ...]
    readers: tuple[str, ...]
    norm_gains: tuple[str, ...]
    norm_biases: tuple[str, ...]
    read_tokens: Callable[[Any], Tensor]

    @property
    def tables(self) -> tuple[str, ...]:
        """The embedding tables."""
        return (self.token_table,) if self.position_table is None else (self.token_table, self.position_table)


def normalize_by_metric(x: Tensor, metric: Tensor, eps: float) -> Tensor:
    """Return ``x / rms(x metric^T)``: an RMSNorm without gain for a stream in a basis that is not orthonormal."""
    return x * ((x @ metric.mT).square().mean(-1, keepdim=True) + eps).rsqrt()
