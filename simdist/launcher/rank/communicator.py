"""The calls of one process group: posting them to the hub, and recording them for the ledger and the clock."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from simdist.codecs import native
from simdist.communication.descriptors import CollectiveOp, ReceiveOp, SendOp
from simdist.errors import ProgramError
from simdist.launcher.protocol import Call
from simdist.launcher.rank.call_sites import CallSite, find_call_site
from simdist.launcher.rank.context import RankContext
from simdist.launcher.rank.recorder import Entry, Lane
from simdist.launcher.rank.work import Transfer
from simdist.launcher.wire import describe_encoded, encode_send

_FLOAT_NAMES = {getattr(torch, name): native(name) for name in ("float64", "float32", "bfloat16", "float16")}


class Communicator:
    """One rank's end of a process group whose global ranks are ``members``.

    A group's collectives run in order on its own stream, as with NCCL. Those for which simdist has no algorithm
    (gather, scatter, and all-gathers and all-to-alls with unequal parts) are recorded as direct messages.
    """

    def __init__(self, context: RankContext, members: tuple[int, ...]) -> None:
        self._context, self._members, self._place = context, members, members.index(context.rank)
        # All members create their common groups in the same order, so they agree on this name.
        copies, whole = context.groups.count(members), members == tuple(range(context.spec.workers))
        self._axis = (
            "workers"
            if whole and not copies
            else f"workers[{','.join(map(str, members))}]" + f"#{copies}" * (copies > 0)
        )
        context.groups.append(members)
        self._lane, self._sent = Lane("group"), 0

    def start_collective(
        self,
        op: str,
        inputs: Sequence[Tensor],
        outputs: Sequence[Tensor],
        root: int = 0,
        reduction: str = "",
        parts: tuple[Sequence[int], Sequence[int]] | None = None,
    ) -> Transfer:
        """Issue a collective.

        Args:
            inputs, outputs: The tensors that this rank sends and fills, in order. Either may be empty.
            reduction: The name of a ``ReduceOp``, or ``uneven`` for an all-to-all whose parts may differ in size.
            parts: The number of elements in each part of the input and of the output, if not those of the tensors.
        """
        context = self._context
        context.recorder.flush()
        inputs, outputs = _unwrap(inputs), _unwrap(outputs)
        with context.meter.pause():
            sizes = parts or ([x.numel() for x in inputs], [x.numel() for x in outputs])
            site, dtype = find_call_site(context.meter.purpose), _find_dtype(op, (*inputs, *outputs))
            call = Call(
                0,
                op,
                self._axis,
                self._members,
                _name(dtype),
                tuple(sizes[0]),
                tuple(sizes[1]),
                root,
                reduction,
                site=site.line,
            )
            direct = (
                op in ("gather", "scatter")
                or (op == "reduce_scatter" and len({*call.inputs}) > 1)
                or reduction == "uneven"
                or len({*call.outputs}) > 1
            )
            if not direct and reduction in ("", "SUM", "AVG"):
                call = call._replace(codec=self._select_codec(op, dtype, self._count_input(call)))
            transfer = Transfer(context, context.hub.post(call, inputs), outputs)
            if len(self._members) > 1:
                self._record(transfer, call, site, dtype, direct)
        return transfer

    def start_send(self, x: Tensor, peer: int, tag: int) -> Transfer:
        """Send a tensor to a group rank."""
        context, (x,) = self._context, _unwrap([x])
        site, after = self._begin_message()
        with context.meter.pause():
            dtype = _find_dtype("send", [x])
            op = self._describe_send(peer, x.numel(), dtype, site, f"{self._axis}/{tag}")
            if (codec := self._select_codec("send", dtype, x.numel())) is not None:
                self._sent += 1
                op, x = encode_send(op, codec, x, context.spec.seed, context.rank, self._sent)
            call = Call(
                0,
                "send",
                self._axis,
                self._members,
                _name(dtype),
                (x.numel(),),
                (),
                peer,
                str(tag),
                codec,
                site=site.line,
            )
            transfer = Transfer(context, context.hub.post(call, [x]), ())
        if peer != self._place:
            transfer.entry = context.recorder.add((op,), None, after, pending=True)
        return transfer

    def start_receive(self, x: Tensor, peer: int | None, tag: int) -> Transfer:
        """Receive into a tensor from a group rank, or from any if ``peer`` is None."""
        context, (x,) = self._context, _unwrap([x])
        site, after = self._begin_message()
        with context.meter.pause():
            dtype = _name(_find_dtype("receive", [x]))
            call = Call(
                0, "receive", self._axis, self._members, dtype, (), (x.numel(),), peer, str(tag), site=site.line
            )
            transfer = Transfer(context, context.hub.post(call, ()), [x])
        if peer != self._place:
            op = ReceiveOp(None if peer is None else self._members[peer], f"{self._axis}/{tag}")
            transfer.entry = context.recorder.add((op,), None, after, pending=True)
        return transfer

    def _begin_message(self) -> tuple[CallSite, frozenset[Entry]]:
        """Return where a message comes from, and the work that it follows."""
        site = find_call_site(self._context.meter.purpose)
        if site.purpose == "activations":
            self._context.before_message()
        return site, self._context.recorder.mark()

    def _select_codec(self, op: str, dtype: torch.dtype, numel: int) -> str | None:
        spec = self._context.spec
        applies = dtype in _FLOAT_NAMES and numel >= spec.wire_min_elements and len(self._members) > 1
        return spec.wire.get(op) if applies else None

    @staticmethod
    def _count_input(call: Call) -> int:
        """Return the number of elements that a rank contributes; for a broadcast, that the root does."""
        return sum(call.inputs or call.outputs)

    def _record(self, transfer: Transfer, call: Call, site: CallSite, dtype: torch.dtype, direct: bool) -> None:
        recorder = self._context.recorder
        if direct:
            transfer.entry = recorder.add(self._list_messages(call, site, dtype), self._lane, recorder.mark())
            return
        stages = self._describe(call, site, dtype)
        for op in stages:
            if op.encode is not None:
                recorder.add((op.encode,), recorder.current)
        transfer.tag, transfer.decode = recorder.hold_tag(), tuple(op.decode for op in stages if op.decode is not None)
        for op in stages:
            bare = replace(op, encode=None, decode=None) if call.codec else op
            transfer.entry = recorder.add(
                (bare,), self._lane, recorder.current.frontier, action="issue", tag=transfer.tag
            )
        if call.op == "reduce":  # a reduce-scatter, whose slices then go to the root
            size, numel = len(self._members), sum(call.inputs)
            slices = tuple(numel * (place + 1) // size - numel * place // size for place in range(size))
            gather = call._replace(op="gather", inputs=(slices[self._place],), outputs=slices if call.outputs else ())
            recorder.add((), self._lane, action="wait", tag=transfer.tag)
            recorder.release_tag(transfer.tag)
            transfer.entry, transfer.tag = recorder.add(self._list_messages(gather, site, dtype), self._lane), None

    def _describe(self, call: Call, site: CallSite, dtype: torch.dtype) -> list[CollectiveOp]:
        root = call.peer or 0 if call.op == "broadcast" else 0
        if call.codec is not None:
            stages = describe_encoded(call.op, call.codec, self._count_input(call), dtype, len(self._members), root)
            return [replace(op, axis=self._axis, purpose=site.purpose, tensor=site.tensor) for op in stages]
        numel = sum(call.outputs) if call.op == "all_gather" else self._count_input(call)
        op = {"barrier": "all_reduce", "reduce": "reduce_scatter"}.get(call.op, call.op)
        purpose = "barrier" if call.op == "barrier" else site.purpose
        return [CollectiveOp(op, self._axis, purpose, site.tensor, _name_codec(dtype), numel * dtype.itemsize, root)]

    def _list_messages(self, call: Call, site: CallSite, dtype: torch.dtype) -> tuple[Any, ...]:
        """Return the sends and receives with which this rank carries out a collective directly."""
        others = [place for place in range(len(self._members)) if place != self._place]
        root, tag, is_root = call.peer or 0, f"{self._axis}/{call.op}", call.peer == self._place
        if call.op == "gather":
            targets, sources = ([], others) if is_root else ([root], [])
        elif call.op == "scatter":
            targets, sources = (others, []) if is_root else ([], [root])
        else:
            targets = sources = others
        site = site._replace(tensor=f"{site.tensor} ({call.op})")
        sends = [self._describe_send(to, call.inputs[to % len(call.inputs)], dtype, site, tag) for to in targets]
        return (*sends, *(ReceiveOp(self._members[source], tag) for source in sources))

    def _describe_send(self, peer: int, numel: int, dtype: torch.dtype, site: CallSite, tag: str) -> SendOp:
        size = numel * dtype.itemsize
        return SendOp(self._members[peer], size, site.purpose, site.tensor, _name_codec(dtype), tag, True, queued=True)


def _unwrap(tensors: Sequence[Any]) -> list[Tensor]:
    """Replace the results of functional collectives by their values."""
    return [x.trigger_wait() if hasattr(x, "trigger_wait") else x for x in tensors]


def _find_dtype(op: str, tensors: Sequence[Tensor]) -> torch.dtype:
    dtypes = {x.dtype for x in tensors} or {torch.uint8}
    if len(dtypes) > 1:
        raise ProgramError(f"got {op} with the dtypes {', '.join(sorted(map(_name, dtypes)))}; expected one dtype")
    if any(x.layout != torch.strided for x in tensors):
        raise ProgramError(
            f"got {op} of a sparse tensor; expected dense tensors, such as from nn.Embedding(sparse=False)"
        )
    return dtypes.pop()


def _name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _name_codec(dtype: torch.dtype) -> str:
    return _FLOAT_NAMES.get(dtype) or _name(dtype)
