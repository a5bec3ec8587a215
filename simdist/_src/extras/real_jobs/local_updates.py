"""A DiLoCo-style optimizer: data-parallel replicas take several local steps, and then a joint outer step.

The outer step is taken by a second optimizer. Its parameters are the *anchors*, copies of the weights after the last
outer step, and its gradients are the anchors minus each replica's current weights.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils.hooks import RemovableHandle

from simdist._src.base.errors import InputError
from simdist._src.extras.real_jobs.checkpoint_loading import Groups
from simdist._src.extras.real_jobs.encoding import Encoding
from simdist._src.extras.real_jobs.group_settings import get_default_rates, select_rule
from simdist._src.extras.real_jobs.optimizer_base import RuleOptimizerBase
from simdist._src.extras.real_jobs.param_stack import ParamStack, find_split_dims, to_local, wrap_shard
from simdist._src.extras.real_jobs.param_state import (
    ONE_FILE_HINT,
    describe_fields,
    distribute_rows,
    select_local_shard,
)
from simdist._src.extras.real_jobs.rank_state import Entries, Origin
from simdist._src.extras.real_jobs.replica_mean import (
    average_in_place,
    guard_state_dict,
    preserve_state_dicts,
    reshard_units,
)
from simdist._src.extras.real_jobs.roles import unwrap_module
from simdist._src.extras.real_jobs.step_program import StepProgram
from simdist._src.extras.real_jobs.wrappers import run_unwrapped
from simdist._src.training.aggregation import Aggregation
from simdist._src.training.optimizers import Rule

_OUTER = "outer_"
_ANCHOR = "anchor"
_WEIGHTS = "weights@replica"
_STEPS = "local_steps"


class OuterLoop(NamedTuple):
    """Settings of a DiLoCo-style outer optimizer, ``rule``, which merges the replicas after ``every`` local steps.

    ``wire`` maps kinds of message, such as ``grads`` (the weight changes), to formats such as ``bf16``. ``compression``
    is the compressor of the weight changes, if any. ``compute_matrix_scale`` maps the number of local steps so far to a
    multiplier of the outer ``lr``, which applies only to a matrix optimizer such as Muon. In the first ``warmup``
    steps, the replicas average their gradients instead. After ``steps`` steps, they take the mean of their models.
    """

    every: int
    rule: Rule
    wire: Mapping[str, str]
    compression: Aggregation | None
    compute_matrix_scale: Callable[[int], float]
    warmup: int = 0
    steps: int | None = None


class _OuterOptimizer(RuleOptimizerBase):
    _may_be_wrapped = False


class LocalUpdateOptimizer(RuleOptimizerBase):
    """A DiLoCo-style optimizer: replicas train independently, and periodically merge their weights in an outer step.

    ``rule`` is the inner optimizer algorithm, and ``loop`` configures the outer step. ``options`` are arguments of
    :class:`simdist.optim.OrthDion`, such as the process group ``replicas``. A trainer saves only the first replica's
    model. The replicas differ between outer steps, so the optimizer's state dict includes this replica's weights.
    """

    _is_local = True
    _holds_mean = False
    _restore_hook: RemovableHandle | None = None

    def __init__(self, model: nn.Module, rule: Rule, loop: OuterLoop, **options: Any) -> None:
        self._loop = loop
        self._local_steps = 0
        self._outer: _OuterOptimizer | None = None
        self._anchors: dict[str, Tensor] = {}
        self._loaded_weights: dict[Tensor, Tensor] = {}
        super().__init__(model, rule, **options)

    def __getstate__(self) -> dict[str, Any]:
        keys = ("_loop", "_local_steps", "_outer", "_anchors", "_loaded_weights")
        return super().__getstate__() | {key: getattr(self, key) for key in keys}

    def _update(self, grads: Mapping[Tensor, Tensor], is_finite: bool, are_averaged: bool) -> None:
        if self._holds_mean:
            raise InputError("got a step within average_replicas(), which would undo it; expected it after the context")
        self._forget_loaded_weights()
        outer = self._prepare_outer()
        super()._update(grads, is_finite, are_averaged)
        self._local_steps += bool(grads)
        if grads and self._local_steps > self._loop.warmup:
            self._synchronize(outer)
        if grads and self._local_steps == self._loop.steps:
            self._average_model()
        self._guard_model()

    def _is_within_round(self, steps: int) -> bool:
        return max(0, steps - self._loop.warmup) % self._loop.every > 0

    def _prepare_step(
        self, stacks: Sequence[ParamStack], used: Collection[Tensor], encoding: Encoding | None, is_early: bool
    ) -> StepProgram:
        program = super()._prepare_step(stacks, used, encoding, is_early)
        is_warmup = self._local_steps < self._loop.warmup
        return program._replace(replicas=self._process_groups.replicas) if is_warmup else program

    def _synchronize(self, outer: _OuterOptimizer) -> None:
        """Take the outer step, if that is due after the last local step."""
        if self._is_within_round(self._local_steps):
            return
        params = self._get_trained()
        scale = self._loop.compute_matrix_scale(self._local_steps)
        for group in outer.param_groups:
            factor = scale if select_rule(outer.rule, group).by_matrix else 1.0
            group["lr"] = factor * get_default_rates(outer.rule, group["role"])["lr"]
        # The anchors will replace the weights, so the outer gradient can take their memory.
        for name, anchor in self._anchors.items():
            weights = to_local(params[name] if name in params else anchor.clone()).detach()
            anchor.grad = wrap_shard(weights.to(anchor.dtype).neg_().add_(to_local(anchor)), anchor)
        try:
            outer._take_step()
        finally:
            for name, param in params.items():
                to_local(param).copy_(to_local(self._anchors[name]))
            outer.zero_grad()
        self._process_groups.by_axis.sent.extend(outer.sent_bytes.items())

    @property
    def _model(self) -> nn.Module:
        """The model without its wrappers, or an empty one if this optimizer is a copy or has outlived it."""
        module = None if self._module is None else self._module()
        return nn.Module() if module is None else unwrap_module(module)

    def _list_own_weights(self) -> list[Tensor]:
        differ = self._process_groups.replicas.size > 1 and self._is_within_round(self._local_steps)
        return [*self._get_trained().values()] if differ else []

    def _list_buffers(self) -> list[Tensor]:
        return [x for x in self._model.buffers() if x.is_floating_point()]

    def _average_model(self) -> None:
        if (replicas := self._process_groups.by_axis.get("replicas")) is not None:
            reshard_units(self._model.modules())
            average_in_place(self._list_own_weights(), replicas, torch.float32)
            average_in_place(self._list_buffers(), replicas, torch.float64)  # keeps constant buffers bitwise equal

    def _guard_model(self) -> None:
        is_mean = self._holds_mean or self._local_steps == self._loop.steps
        guard_state_dict(self._model, not is_mean and bool(self._list_own_weights()))

    @contextmanager
    @run_unwrapped
    def average_replicas(self) -> Iterator[None]:
        if self._holds_mean or self._local_steps == self._loop.steps:
            yield
            return
        self._write_loaded_weights()
        self._forget_loaded_weights()
        tensors = [*self._list_own_weights(), *self._list_buffers()]
        self._loaded_weights = {x: to_local(x.detach()).to("cpu", copy=True) for x in tensors}
        self._holds_mean = True
        try:
            self._guard_model()
            self._average_model()
            with preserve_state_dicts(self._model, tensors):
                yield
        finally:
            self._holds_mean = False
            reshard_units(self._model.modules())
            self._write_loaded_weights()
            self._forget_loaded_weights()
            self._guard_model()

    def _get_trained(self) -> dict[str, Tensor]:
        return {name: param for stack in self._cache.stacks for name, param in stack.params.items()}

    def _prepare_outer(self) -> _OuterOptimizer:
        """Return the DiLoCo outer optimizer, creating it if needed and giving it a copy of each trainable parameter."""
        params = self._get_trained()
        if self._outer is None or self._local_steps in (0, self._loop.warmup):
            self._anchors = {name: _create_anchor(param) for name, param in params.items()}
            self._outer = self._create_outer(self._anchors, self.param_groups)
        elif added := {name: _create_anchor(param) for name, param in params.items() if name not in self._anchors}:
            self._anchors |= added
            for group in self._group_anchors(added, self.param_groups):
                self._outer.add_param_group(group)
        return self._outer

    def _group_anchors(self, anchors: Mapping[str, Tensor], groups: Groups) -> list[dict[str, Any]]:
        """Return the outer optimizer's ``param_groups``: the ``anchors`` by the role that they have in ``groups``."""
        by_role: dict[str, list[tuple[str, Tensor]]] = {}
        for group in groups:
            for name in filter(anchors.__contains__, group["param_names"]):
                by_role.setdefault(group["role"], []).append((name, anchors[name]))
        return [{"params": params, "role": role} for role, params in by_role.items()]

    def _create_outer(self, anchors: Mapping[str, Tensor], groups: Groups) -> _OuterOptimizer:
        replicas = self._process_groups.by_axis.get("replicas")
        outer = _OuterOptimizer(
            self._group_anchors(anchors, groups),
            self._loop.rule,
            replicas=replicas,
            seed=self._seed,
            wire=self._loop.wire if replicas else None,
            compression=self._loop.compression if replicas else None,
            buckets=1 if replicas else None,
            one_hop=self._process_groups.replicas.one_hop,
        )
        if outer._encoding is not None:
            outer._encoding.purpose = "outer_sync"
            outer._encoding.interval = self._loop.every
            outer._encoding.first_step = self._loop.warmup
        return outer

    def _export_entries(self, means: Sequence[Mapping[str, Tensor]]) -> Entries:
        entries = super()._export_entries(means)
        outer = self._prepare_outer()
        outer._refresh()
        outer_entries = outer._export_entries([{}] * len(outer._cache.stacks))
        for name, param in self._get_trained().items():
            anchor = self._anchors[name]
            weights = _create_anchor(param)
            to_local(weights).copy_(self._loaded_weights.get(param, to_local(param)))
            entries[param] |= {f"{_OUTER}{key}": x for key, x in outer_entries[anchor].items()}
            entries[param] |= {_ANCHOR: anchor.detach().clone(), self._weights_key: weights.detach()}
            entries[param][_STEPS] = torch.tensor(self._local_steps)
        return entries

    def _drop_shared(self, entries: Entries) -> Entries:
        if self._is_within_round(self._local_steps):
            return entries
        return {
            x: {key: value for key, value in entry.items() if key != self._weights_key} for x, entry in entries.items()
        }

    @property
    def _weights_key(self) -> str:
        return f"{_WEIGHTS}{self._process_groups.replicas.index}"

    def _load_entries(self, groups: Groups, saved: Entries, origin: Origin | None) -> None:
        replicas = self._process_groups.replicas.size
        names = self._builder.names
        anchors = {names[x]: _create_anchor(x, _read(entry, _ANCHOR, x, names[x])) for x, entry in saved.items()}
        steps = max(int(entry[_STEPS]) for entry in saved.values())
        is_within_round = self._is_within_round(steps)
        if origin is not None and origin.replicas != replicas and is_within_round:
            raise InputError(
                f"got the state of {origin.replicas} replicas within a round, where each has its own weights; expected "
                f"{replicas} replicas, or a state from the end of a round"
            )
        weights = {x: _read(entry, self._weights_key, x, names[x]) for x, entry in saved.items() if is_within_round}
        outer = self._create_outer(anchors, groups)
        outer._exported = self._exported
        outer_entries = {
            anchors[names[param]]: {key.removeprefix(_OUTER): x for key, x in entry.items() if key.startswith(_OUTER)}
            for param, entry in saved.items()
        }
        outer._load_entries(outer.param_groups, outer_entries, origin)
        own_keys = (_OUTER, _ANCHOR, _WEIGHTS, _STEPS)
        inner = {
            x: {key: value for key, value in entry.items() if not key.startswith(own_keys)}
            for x, entry in saved.items()
        }
        if origin is not None and origin.replicas != replicas:
            self._adopt_inner_state(inner, origin.replicas)
            origin = origin._replace(replicas=replicas)
        super()._load_entries(groups, inner, origin)
        self._outer = outer
        self._anchors = anchors
        self._local_steps = steps
        self._forget_loaded_weights()
        if is_within_round:
            self._restore_weights(weights)
        self._guard_model()

    def _adopt_inner_state(self, saved: Entries, count: int) -> None:
        """Give replica ``i`` the inner optimizer state of replica ``i % count`` among the ``count`` saved ones."""
        index = self._process_groups.replicas.index or 0
        source = f"@replica{index % count}" if count > 1 else ""
        for stack in self._cache.stacks:
            for field in describe_fields(stack):
                key = field.name + source + field.key.removeprefix(field.name).removeprefix(f"@replica{index}")
                for entry in (saved.get(param, {}) for param in stack.params.values()):
                    if key in entry:
                        entry[field.key] = entry[key]
                    elif field.kind != "scalar":  # PyTorch's loaders fill a missing key from the optimizer itself
                        entry.pop(field.key, None)

    def _restore_weights(self, weights: Mapping[Tensor, Tensor]) -> None:
        """Copy this replica's saved ``weights`` into the parameters now, and again before the next forward pass.

        In between, DDP's constructor may overwrite the parameters with a broadcast from rank 0.
        """

        def write_last(*_: Any) -> None:
            self._write_loaded_weights()
            self._forget_loaded_weights()

        self._loaded_weights = {param: shard.to(param.device, copy=True) for param, shard in weights.items()}
        self._write_loaded_weights()
        self._restore_hook = self._model.register_forward_pre_hook(torch.compiler.disable(write_last), prepend=True)

    @torch.no_grad()
    def _write_loaded_weights(self) -> None:
        for param, shard in self._loaded_weights.items():
            to_local(param).copy_(shard)

    def _forget_loaded_weights(self) -> None:
        self._loaded_weights = {}
        if self._restore_hook is not None:
            self._restore_hook.remove()
            self._restore_hook = None


def _create_anchor(param: Tensor, shard: Tensor | None = None) -> Tensor:
    """Return a trainable copy of ``param``, sharded within this replica only. ``shard`` overrides its local values."""
    values = (to_local(param) if shard is None else shard).detach()
    if isinstance(param, DTensor) and find_split_dims(param):
        return distribute_rows(values.to(param.device, param.dtype), param, is_per_replica=True).requires_grad_()
    return values.to(param.device, param.dtype, copy=True).requires_grad_()


def _read(entry: Mapping[str, Any], key: str, param: Tensor, name: str) -> Tensor:
    """Return this rank's shard of ``entry[key]``, a saved copy of ``param``. Raise if it is missing or misshapen."""
    if not isinstance(saved := entry.get(key), Tensor):
        raise InputError(
            f"got the state {sorted(entry)} for {name!r}; expected {key!r}. Load the state_dict() that this rank saved "
            f"with the same schedule. {ONE_FILE_HINT}"
        )
    shard = select_local_shard(saved, param)
    if shard.shape != to_local(param).shape:
        raise InputError(f"got the shape {tuple(saved.shape)} for {key!r} of {name!r}; expected {tuple(param.shape)}")
    return shard
