"""Execution of collectives whose ``wire`` codec has a size that depends on the data.

Engines need equal sizes on all ranks of a collective before it starts. A wrapper around the worker program therefore
replaces each such request by the two fixed-size collectives of :mod:`simdist._src.worker.exchange.variable_length`, and
encodes and decodes on the worker. Engines, clocks and the ledger see only those two. Point-to-point messages need no
replacement.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from torch import Tensor

from simdist._src.engines.codec_selection import COLLECTIVES, WireCodecs
from simdist._src.engines.collective_ops import collective_output_shape
from simdist._src.engines.payload_encoding import GroupRanks, RequestCodec
from simdist._src.engines.worker_encoding import combine_messages
from simdist._src.worker.codecs import VariableLengthCodec
from simdist._src.worker.exchange.variable_length import broadcast_payload, gather_payloads, scatter_payloads
from simdist._src.worker.program import Axis, Worker
from simdist._src.worker.program.interception import intercept
from simdist._src.worker.program.offers import UniformCall
from simdist._src.worker.program.program import Program, ProgramWrapper, Report
from simdist._src.worker.program.requests import AllToAll, Broadcast, Offer, Reduce, ReduceScatter, Request

T = TypeVar("T")
_AsyncFn = Callable[..., Coroutine[Any, Any, Any]]


def support_variable_length(program: Program, wiring: WireCodecs) -> Program:
    """Return ``program``, wrapped if a codec of ``wiring`` has a size that depends on the data."""
    if any(isinstance(codec, VariableLengthCodec) for codec in wiring.codecs.values()):
        return VariableLengthProgram(program, wiring)
    return program


class VariableLengthProgram(ProgramWrapper):
    """Wrapper that replaces a program's collectives on variable-length codecs by collectives of fixed size."""

    def __init__(self, program: Program, wiring: WireCodecs) -> None:
        self._program = program
        self._wiring = wiring
        #: One wrapper per uniform function, because a dry run recognizes repeated calls by their function.
        self._uniform: dict[_AsyncFn, _AsyncFn] = {}

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        return await self._run(self._program.step(worker, state, step), worker, step)

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        return await self._run(self._program.parameters(worker, state), worker, 0)

    async def _run(self, coroutine: Coroutine[Any, Any, T], worker: Worker, step: int) -> T:
        def replace_request(request: Request) -> Coroutine[Any, Any, Tensor] | None:
            if isinstance(request, COLLECTIVES) and isinstance(self._wiring.codec(request.label), VariableLengthCodec):
                return _run_collective(self._wiring.coder(request, step), worker)
            return None

        return await intercept(coroutine, replace_request, self._replace_offer)

    def _replace_offer(self, offer: Offer) -> Offer:
        """Wrap the function of a uniform call, which the engine runs outside the worker's coroutine."""
        if not isinstance(offer, UniformCall):
            return offer
        function = offer.function

        async def call(**arguments: Any) -> Any:
            # Only dry runs accept uniform calls, and they draw no noise, so the step does not matter.
            return await self._run(function(**arguments), arguments["worker"], 0)

        return UniformCall(self._uniform.setdefault(function, call), offer.arguments)


async def _run_collective(coder: RequestCodec, worker: Worker) -> Tensor:
    """Encode the input of ``coder.request``, exchange the payloads and return this rank's result."""
    request = coder.request
    codec = coder.codec
    x = coder.request.tensor
    assert codec is not None
    assert isinstance(request.axis, Axis)
    axis = request.axis.labelled(request.label)
    summed = isinstance(request, (Reduce, ReduceScatter))
    # A dry run shares a call between workers only if it does not read their ranks.
    rank = 0 if x.is_meta else axis.index
    assert rank is not None, "variable-length codecs do not run on stacked workers"
    sliced = isinstance(request, (ReduceScatter, AllToAll))
    messages = coder.slices(x, 0) if sliced else x
    shape = messages.shape[1:] if sliced else x.shape
    payload = coder.encode(messages, GroupRanks([rank]), slices=int(sliced))
    if isinstance(request, Broadcast):
        data, sizes = await broadcast_payload(axis, codec, payload, shape.numel(), x.dtype, request.root)
        return coder.decode((data, sizes), shape, x.dtype, GroupRanks([request.root]))
    exchange = scatter_payloads if sliced else gather_payloads
    data, sizes = await exchange(axis, codec, payload, shape.numel(), x.dtype, summed=summed)
    if x.is_meta:
        result: Tensor = x.new_empty(collective_output_shape(request))
        return result
    # The ranks of an all-gather that share a process receive the same tensor, which is then decoded only once.
    return worker.ops.apply_shared(
        lambda data: combine_messages(coder, (data, sizes), shape, rank if sliced else None), data
    )
