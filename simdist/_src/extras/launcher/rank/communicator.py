"""The calls of one process group: posting them to the hub, and recording them for the ledger and the clock.

Gather, scatter and collectives with unequal parts are recorded as direct messages, ``reduce`` as a reduce-scatter and a
gather, and a barrier as an empty all-reduce. Coalesced collectives pay the latency once per tensor.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor

from simdist._src.clock.communication.descriptors import CollectiveOp, ReceiveOp, SendOp
from simdist._src.extras.launcher.collectives import name_group, split_evenly
from simdist._src.extras.launcher.protocol import Call
from simdist._src.extras.launcher.rank.call_checks import check_count, check_rank, check_reduction
from simdist._src.extras.launcher.rank.call_sites import CallSite, find_call_site
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.rank.recorder import Entry, Lane
from simdist._src.extras.launcher.rank.work import Transfer
from simdist._src.extras.launcher.shapes.placeholders import get_value, is_large, is_weight
from simdist._src.extras.launcher.wire import describe_encoded, describe_encoded_part, encode_send
from simdist._src.worker.codecs import native

_FLOAT_NAMES = {getattr(torch, name): native(name) for name in ("float64", "float32", "bfloat16", "float16")}
#: torch's default timeout of a process group.
_DRAIN_SECONDS = 1800.0


class Communicator:
    """One rank's end of a process group whose global ranks are ``members``.

    A group's collectives run in order on its own stream, as with NCCL. Those for which simdist has no algorithm
    (gather, scatter, and those with unequal parts) are recorded as direct messages.
    """

    def __init__(self, context: RankContext, members: tuple[int, ...]) -> None:
        self._context, self._members, self._place = context, members, members.index(context.rank)
        # All members create their common groups in the same order, so they agree on this name.
        self._axis = name_group(members, context.groups.count(members), context.spec.workers)
        context.groups.append(members)
        self._lane, self._sent = Lane("group"), 0
        self._last: Transfer | None = None
        context.drains.append(self.drain)

    def drain(self) -> None:
        """Wait for the group's collectives. The hub reports those that cannot end, unless a rank fails first."""
        if self._last is not None and self._context.hub.is_main_thread and self._last.fetch(_DRAIN_SECONDS):
            self._last.wait()

    def start_collective(
        self,
        op: str,
        inputs: Sequence[Tensor],
        outputs: Sequence[Tensor],
        root: int = 0,
        reduction: str = "",
        parts: tuple[Sequence[int], Sequence[int]] | None = None,
    ) -> list[Transfer]:
        """Issue a collective, and return the transfer to wait for.

        One from another thread has no reproducible place in a step. It ends before this returns, and is not recorded.

        Args:
            inputs, outputs: The tensors that this rank sends and fills, in order. Either may be empty.
            reduction: The name of a ``ReduceOp``.
            parts: The number of elements in each part of the input and of the output, if not those of the tensors.
        """
        context = self._context
        is_background = context.hub.is_other_thread
        if not is_background:
            context.hub.check_caller()
            context.recorder.flush()
        dtype = self._check_call(op, (*inputs, *outputs), root)
        inputs = _unwrap(inputs)
        outputs = _unwrap(outputs)
        with nullcontext() if is_background else context.meter.pause():
            sizes = parts or ([x.numel() for x in inputs], [x.numel() for x in outputs])
            if reduction:
                check_reduction(reduction, dtype)
            if sizes[0] and sizes[1]:
                sent, kept = (part[self._place % len(part)] for part in sizes)
                check_count(op, "output elements for this rank's own part", kept, sent)
            site = find_call_site(context.meter.purpose)
            call = self._build_call(op, dtype, sizes, root, reduction, site)
            call = call._replace(placeholder=self._find_placeholder(inputs, outputs))
            is_alone = len(self._members) == 1 and not context.spec.shapes_only
            if is_alone and op == "all_reduce" and all(x is y for x, y in zip(inputs, outputs, strict=True)):
                call = call._replace(placeholder=0.0)  # the tensors already hold the result, so the hub needs no data
                outputs = ()
            if is_background:
                context.hub.run_in_background(call, inputs, outputs)
                return []
            if not context.is_recording:
                return [Transfer(context, context.hub.post(call, inputs), outputs)]
            transfer = Transfer(context, context.hub.post(self._select_codec(call, dtype), inputs), outputs)
            if len(self._members) > 1:
                self._record(transfer, site, dtype)
                context.has_reduced |= site.purpose == "grad_reduce"
        self._last = transfer
        return [transfer]

    def start_send(self, x: Tensor, peer: int, tag: int) -> Transfer:
        """Send a tensor to a group rank."""
        self._context.hub.check_caller()
        dtype = self._check_call("send", [x], peer)
        context, (x,) = self._context, _unwrap([x])
        site, after = self._begin_message()
        with context.meter.pause():
            op = self._describe_send(peer, x.numel(), dtype, site, f"{self._axis}/{tag}")
            call = self._build_call("send", dtype, ([x.numel()], []), peer, str(tag), site)
            call = self._select_codec(call._replace(placeholder=self._find_placeholder([x], [])), dtype)
            if call.codec is not None and call.placeholder is not None:
                op = describe_encoded_part(op, call.codec, x.numel(), dtype)
            elif call.codec is not None:
                self._sent += 1
                op, x = encode_send(op, call.codec, x, context.spec.seed, context.rank, self._sent)
            transfer = Transfer(context, context.hub.post(call, [x]), ())
        if peer != self._place:
            transfer.entry = context.recorder.add((op,), None, after, pending=True)
        return transfer

    def start_receive(self, x: Tensor, peer: int | None, tag: int) -> Transfer:
        """Receive into a tensor from a group rank, or from any if ``peer`` is None."""
        self._context.hub.check_caller()
        dtype = self._check_call("receive", [x], peer or 0)
        context, (x,) = self._context, _unwrap([x])
        site, after = self._begin_message()
        with context.meter.pause():
            call = self._build_call("receive", dtype, ([], [x.numel()]), peer, str(tag), site)
            transfer = Transfer(context, context.hub.post(call, ()), [x])
        if peer != self._place:
            op = ReceiveOp(None if peer is None else self._members[peer], f"{self._axis}/{tag}")
            transfer.entry = context.recorder.add((op,), None, after, pending=True)
        return transfer

    def _build_call(
        self, op: str, dtype: torch.dtype, sizes: Sequence[Sequence[int]], peer: int | None, detail: str, site: CallSite
    ) -> Call:
        inputs, outputs = tuple(sizes[0]), tuple(sizes[1])
        return Call(0, op, self._axis, self._members, _name(dtype), inputs, outputs, peer, detail, site=site.line)

    def _check_call(self, op: str, tensors: Sequence[Tensor], peer: int) -> torch.dtype:
        """Check what all calls have in common, and return the dtype of the tensors."""
        check_rank(op, peer, len(self._members))
        if any(x.layout != torch.strided for x in tensors):
            self._context.hub.fail(
                f"called {op} of a sparse tensor", "dense tensors, such as from nn.Embedding(sparse=False)"
            )
        if not self._context.spec.shapes_only and any(x.is_meta or isinstance(x, FakeTensor) for x in tensors):
            self._context.hub.fail(f"called {op} of a meta or fake tensor", "tensors with data, or --shapes-only")
        dtypes = {x.dtype for x in tensors} or {torch.uint8}
        if len(dtypes) > 1:
            raise RuntimeError(f"got {op} with the dtypes {', '.join(sorted(map(_name, dtypes)))}; expected one dtype")
        return dtypes.pop()

    def _find_placeholder(self, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> float | None:
        """Return :attr:`Call.placeholder`."""
        if not self._context.spec.shapes_only:
            return None
        values = [value for x in inputs or outputs if (value := get_value(x)) is not None]
        return max(values, default=1.0 if any(is_weight(x) or is_large(x) for x in (*inputs, *outputs)) else None)

    def _begin_message(self) -> tuple[CallSite, frozenset[Entry]]:
        """Return where a message comes from, and the work that it follows."""
        site = find_call_site(self._context.meter.purpose)
        if site.purpose == "activations":
            self._context.before_message()
        return site, self._context.recorder.mark()

    def _select_codec(self, call: Call, dtype: torch.dtype) -> Call:
        """Return ``call`` with its codec, or with the reason why it is exempt."""
        spec = self._context.spec
        if call.op not in spec.wire:
            return call
        if len(self._members) == 1:
            return call._replace(exemption="a group of one rank")
        if dtype not in _FLOAT_NAMES:
            return call._replace(exemption=f"the dtype {call.dtype} (not a float of 16 to 64 bits)")
        if call.op != "send" and call.detail not in ("", "SUM", "AVG"):
            return call._replace(exemption=f"the reduction {call.detail} (not a sum or mean)")
        if self._count_input(call) < (least := max(spec.wire_min_elements, 1)):
            return call._replace(exemption=f"fewer than {least} elements (launch.wire_min_elements)")
        return call._replace(codec=spec.wire[call.op])

    @staticmethod
    def _count_input(call: Call) -> int:
        """Return the number of elements that a rank contributes; for a broadcast, that the root does."""
        return sum(call.inputs or call.outputs)

    def _record(self, transfer: Transfer, site: CallSite, dtype: torch.dtype) -> None:
        recorder, call = self._context.recorder, transfer.call
        if call.op in ("gather", "scatter") or call.has_unequal_parts:
            self._follow_last()
            transfer.entry = recorder.add(self._list_messages(call, site, dtype), self._lane, recorder.mark())
            return
        stages = self._describe(call, site, dtype)
        encodes = [recorder.add((op.encode,), recorder.current) for op in stages if op.encode is not None]
        transfer.tag, transfer.decode = recorder.hold_tag(), tuple(op.decode for op in stages if op.decode is not None)
        for op in stages:
            bare = replace(op, encode=None, decode=None) if call.codec else op
            transfer.entry = recorder.add(
                (bare,), self._lane, recorder.current.frontier, action="issue", tag=transfer.tag
            )
            transfer.stages.append(transfer.entry)
        if call.op == "all_to_all":  # only the hub sees whether the parts between other ranks are equal too
            transfer.on_unequal_parts = partial(self._record_as_messages, site, dtype, encodes)
            recorder.provisional.append(transfer.fetch)
        if call.op == "reduce":  # a reduce-scatter, whose slices then go to the root
            slices = split_evenly(sum(call.inputs), len(self._members))
            gather = call._replace(op="gather", inputs=(slices[self._place],), outputs=slices if call.outputs else ())
            transfer.record_end(self._lane)
            transfer.entry = recorder.add(self._list_messages(gather, site, dtype), self._lane)

    def _follow_last(self) -> None:
        """Make direct messages wait for the group's previous collective, as the clock does for other collectives."""
        if (last := self._last) is not None and last.entry is not None:
            if last.on_unequal_parts is not None:
                last.fetch()
            last.record_end(self._lane)
            self._context.recorder.wait([last.entry], self._lane)

    def _record_as_messages(self, site: CallSite, dtype: torch.dtype, encodes: list[Entry], transfer: Transfer) -> None:
        """Replace a recorded collective and its ``encodes`` by direct messages, which include their codec work."""
        entry, tag = transfer.entry, transfer.tag
        assert entry is not None
        assert tag is not None
        for encode in encodes:
            encode.ops = ()
        entry.ops, entry.action, entry.tag = self._list_messages(transfer.call, site, dtype), "run", 0
        self._context.recorder.release_tag(tag)
        transfer.tag, transfer.decode = None, ()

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
        sends: list[SendOp] = []
        for target in targets:
            numel = call.inputs[target % len(call.inputs)]
            send = self._describe_send(target, numel, dtype, site, tag)
            if call.codec is not None and numel:
                send = describe_encoded_part(send, call.codec, numel, dtype)
            # An all-gather encodes its input once for all receivers.
            sends.append(replace(send, encode=None) if sends and call.op == "all_gather" else send)
        return (*sends, *(ReceiveOp(self._members[source], tag) for source in sources))

    def _describe_send(self, peer: int, numel: int, dtype: torch.dtype, site: CallSite, tag: str) -> SendOp:
        size = numel * dtype.itemsize
        return SendOp(self._members[peer], size, site.purpose, site.tensor, _name_codec(dtype), tag, True, queued=True)


def _unwrap(tensors: Sequence[Any]) -> list[Tensor]:
    """Replace the results of functional collectives by their values."""
    return [x.trigger_wait() if hasattr(x, "trigger_wait") else x for x in tensors]


def _name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _name_codec(dtype: torch.dtype) -> str:
    return _FLOAT_NAMES.get(dtype) or _name(dtype)
