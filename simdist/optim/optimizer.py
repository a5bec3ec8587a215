"""``torch.optim.Optimizer`` classes that run the update rules of :mod:`simdist.optimizers` on real process groups."""

from __future__ import annotations

import warnings
import weakref
from abc import ABC
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import deepcopy
from itertools import chain
from typing import Any, SupportsIndex, TypeAlias

import torch
from torch import Tensor, nn

from simdist.aggregation import Aggregation
from simdist.codecs import Codec
from simdist.errors import InputError
from simdist.optim.backward_overlap import BackwardOverlap
from simdist.optim.collectives import run_program
from simdist.optim.encoding import Encoding, Target, strip_encoding_state
from simdist.optim.group_builder import GroupBuilder
from simdist.optim.group_settings import ParamGroup, make_rule
from simdist.optim.param_stack import ParamStack, UpdateSettings, to_local
from simdist.optim.param_state import average_state, export_state
from simdist.optim.process_groups import ProcessGroups, Replicas
from simdist.optim.roles import name_parameters
from simdist.optim.stack_cache import StackCache
from simdist.optim.step_program import StepProgram
from simdist.optim.wrappers import check_not_replaced, is_called_from
from simdist.optimizers import Rule, orth_dion
from simdist.program import together
from simdist.program.transfer_labels import ExchangeOptions

Params: TypeAlias = nn.Module | Iterable[Tensor] | Iterable[tuple[str, Tensor]] | Iterable[dict[str, Any]]


class RuleOptimizerBase(torch.optim.Optimizer, ABC):
    """Base class that adapts a rule to the interface of ``torch.optim``. :class:`OrthDion` describes the arguments."""

    #: Class attributes, because earlier pickles lack them.
    _encoding: Encoding | None = None
    _overlap: BackwardOverlap | None = None

    def __init__(
        self,
        params: Params,
        rule: Rule,
        *,
        replicas: Replicas = None,
        roles: Mapping[str, str] | None = None,
        seed: int = 0,
        factor_dtype: torch.dtype | None = None,
        find_unused_parameters: bool = False,
        wire: Mapping[str, str | Codec] | None = None,
        compression: Aggregation | Mapping[str, Any] | str | None = None,
        buckets: int | None = None,
        one_hop: bool = False,
    ) -> None:
        if not isinstance(rule, Rule) or rule.has_modes:
            raise InputError(
                f"got the rule {rule!r}; expected one such as simdist.optimizers.Muon(lr=0.02), which evaluates the "
                "parameters that it trains"
            )
        if not (factor_dtype is None or (isinstance(factor_dtype, torch.dtype) and factor_dtype.is_floating_point)):
            raise InputError(f"factor_dtype: got {factor_dtype!r}; expected a floating-point dtype, or None")
        self.rule = rule
        if not (buckets is None or (type(buckets) is int and buckets > 0)):
            raise InputError(f"buckets: got {buckets!r}; expected a positive integer, or None")
        self._process_groups = ProcessGroups(replicas, ExchangeOptions(one_hop=bool(one_hop)))
        for key, value in {"buckets": buckets, "one_hop": one_hop}.items():
            if value:
                self._process_groups.require_replicas(key)
        self._seed, self._factor_dtype, self._find_unused = seed, factor_dtype, find_unused_parameters
        if getattr(rule, "factor_codec", None) is not None:
            self._process_groups.require_replicas("factor_codec")
        if wire or compression is not None:
            self._encoding = Encoding(wire, compression, self._process_groups, seed)
            if factor_dtype is not None and "factors" in self._encoding.wire:
                raise InputError(f"factor_dtype: got {factor_dtype} and a codec for wire.factors; expected one of them")
        module = params if isinstance(params, nn.Module) else None
        self._module = None if module is None else weakref.ref(module)
        self._builder = GroupBuilder(module, roles or {})
        self._cache = StackCache(self._builder.names, self._process_groups, seed, buckets)
        if self._builder.is_partition and replicas is not None:
            raise InputError("replicas: got a value under ZeroRedundancyOptimizer, whose ranks differ; expected None")
        # Cyclic schedulers require the key "momentum". None stands for each rule's own value.
        defaults = {"lr": rule.lr, "momentum": None}
        self._is_constructed = False
        super().__init__(name_parameters(params) if isinstance(params, nn.Module) else params, defaults)
        self._is_constructed = True
        self._builder.check_arguments(rule)
        self._refresh()
        self._process_groups.disable_ddp_reduction(self._builder.names)
        self._create_overlap()

    def _create_overlap(self) -> None:
        """Let buckets start during the backward pass, if there are several and nothing needs all gradients at once."""
        if (self._cache.buckets or 1) == 1 or self._process_groups.replicas.size == 1:
            return
        if self._encoding is not None and self._encoding.needs_all_gradients:
            warnings.warn("buckets: compression compares whole gradients, so it waits for step()", stacklevel=1)
        elif getattr(self._process_groups.by_axis["replicas"], "needs_main_thread", False):
            warnings.warn(
                "buckets: `simdist launch` runs no threads, so it sends and times the buckets in step(). To time their "
                "overlap, run or plan a scenario with overlap.policy=dataflow",
                stacklevel=1,
            )
        else:
            self._overlap = BackwardOverlap(self, self._process_groups)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of parameters, as one entry of ``param_groups`` for each role in it."""
        count = len(self.param_groups)
        self._builder.follow_edits(self.rule, self.param_groups)
        try:
            for group in self._builder.split(self.rule, param_group):
                super().add_param_group(group)
                if group.get("momentum", 0) is None:
                    del group["momentum"]
            if self._is_constructed:
                self._refresh()
        except InputError:
            del self.param_groups[count:]
            raise

    def _refresh(self, *, collective: bool = False) -> None:
        """Apply the script's edits of ``param_groups``, ``state`` and the parameters."""
        self._builder.follow_edits(self.rule, self.param_groups)
        self._cache.refresh(self.rule, self.param_groups, self.state, collective)

    def _list_targets(self, stacks: Sequence[ParamStack] | None = None) -> list[Target]:
        targets = []
        for stack in self._cache.stacks if stacks is None else stacks:
            group = self.param_groups[stack.group]
            targets.append(Target(stack, "matrix" if group["role"] == "stacked" else group["role"], float(group["lr"])))
        return targets

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Whether ``GradScaler`` leaves skipping to :meth:`step`, because only some replicas may overflow."""
        # Lightning also reads this flag, and would reject gradient clipping.
        return self._process_groups.replicas.size > 1 and is_called_from("torch.amp.grad_scaler")

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient, and return the result of ``closure``. All ranks must call it."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._refresh(collective=True)
        names, groups = self._builder.names, self._process_groups
        self._builder.check_before_step(self.rule, self.param_groups, groups)
        fixed = {"seed": self._seed, "factor_dtype": self._factor_dtype, "wire": None, "compression": None}
        fixed |= {"buckets": self._cache.buckets}
        self._builder.report_unused_keys(self.rule, self.param_groups, fixed)
        found_inf, scale = getattr(self, "found_inf", None), getattr(self, "grad_scale", None)
        is_finite = not isinstance(found_inf, Tensor) or unscale_gradients(names, groups, found_inf, scale)
        grads = collect_gradients(self._cache.stacks, groups, self._find_unused) if is_finite else {}
        if is_finite and self._encoding is not None and not self._encoding.step:  # a script can add groups until now
            self._encoding.check_groups(self._list_targets())
        if is_finite and not grads and self._module is not None and (module := self._module()) is not None:
            check_not_replaced(module, names)
        active = [views for views in self._cache.views if any(param in grads for param in views.stack.params.values())]
        stacks = [views.stack for views in active]
        programs = [] if self._overlap is None else self._overlap.finish(stacks, grads)
        if is_finite:
            for program in programs or [self._run_step(stacks, grads)]:
                self._encoding = program.encoding
                for update in program.updates:
                    update.commit()
        for views in active:
            views.publish(self.state, stepped=True)
        if self._overlap is not None:
            self._overlap.expect(stacks, grads, self._encoding)
        return loss

    def _run_step(self, stacks: Sequence[ParamStack], grads: Mapping[Tensor, Tensor]) -> StepProgram:
        program = self._prepare_step(stacks, None if self._encoding is None else self._encoding.begin_step())
        run = program.run_in_turn if self._cache.buckets is None else program.run_in_exchanges
        run(grads, self._process_groups.by_axis)
        return program

    def _prepare_step(self, stacks: Sequence[ParamStack], encoding: Encoding | None) -> StepProgram:
        updates = [stack.prepare_update(self._read_settings(stack)) for stack in stacks]
        replicas = self._process_groups.replicas
        return StepProgram(self._list_targets(stacks), updates, replicas, encoding, self._factor_dtype)

    def _can_step(self, stacks: Collection[ParamStack]) -> bool:
        """Return whether ``stacks`` are still the optimizer's, without rebuilding any, which may communicate."""
        self._builder.follow_edits(self.rule, self.param_groups)
        is_current = self._cache.follow_coefficients(self.rule, self.param_groups, self.state)
        return is_current and set(stacks) <= set(self._cache.stacks)

    def _read_settings(self, stack: ParamStack) -> UpdateSettings:
        group = self.param_groups[stack.group]
        rule = self._cache.get_rule(stack)
        # A rule may delegate some shapes to another one, whose learning rate follows the same schedule.
        chosen = rule.suited(stack.assignment.shape)
        lr = float(group["lr"]) * (chosen.lr / rule.lr)
        # A wrapped torch optimizer has this setting itself.
        negates = bool(group.get("maximize")) and not hasattr(rule, "maximize")
        return UpdateSettings(chosen, lr, float(group["weight_decay"]), negates)

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        axes = self._process_groups.by_axis
        # Copies share the process groups, which cannot be pickled. Saving a scheduler also pickles its optimizer.
        if not axes or is_called_from("copy"):
            return super().__reduce_ex__(protocol)
        warnings.warn(
            f"a pickle of an optimizer that communicates over {' and '.join(axes)} holds its groups and state, but "
            "cannot take steps; save its state_dict() to resume",
            stacklevel=1,
        )
        return object.__new__, (torch.optim.Optimizer,), super().__getstate__()

    def __getstate__(self) -> dict[str, Any]:
        self._refresh()
        # The stacks hold the rule's state. As in the base class, hooks and a scheduler's patches are left out.
        state = defaultdict(dict, self.state)
        for views in self._cache.views:
            state.update({param: views.strip_fields(state[param]) for param in views.stack.params.values()})
        keys = ("rule", "_process_groups", "_seed", "_factor_dtype", "_find_unused", "_builder", "_cache", "_encoding")
        own = {key: getattr(self, key) for key in keys}
        return {**super().__getstate__(), **own, "state": state, "_module": None, "_is_constructed": True}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        # Scripts also call this method to replace only ``state``.
        if "_cache" in state:
            for views in self._cache.views:
                views.publish(self.state)
            # A copy of DDP has no hook, and is still incomplete here if its module refers to this optimizer.
            self._builder.needs_ddp_check = True
            if hasattr(self._process_groups.ddp, "reducer"):
                self._process_groups.disable_ddp_reduction(self._builder.names)
            self._create_overlap()

    def __copy__(self) -> RuleOptimizerBase:
        copy = object.__new__(type(self))
        copy.__setstate__({**self.__getstate__(), "state": self.state})
        return copy

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, without communication, for ``torch.save`` or ``torch.distributed.checkpoint``.

        With ``replicas``, each has its own residuals, so all must save, unless one saves :meth:`merged_state_dict`.
        """
        self._refresh()
        return self._pack_state([{}] * len(self._cache.stacks))

    @torch.no_grad()
    def merged_state_dict(self) -> dict[str, Any]:
        """Return a ``state_dict()`` in which the replicas' residuals are averaged. All ranks must call it.

        Orth-Dion depends only on the mean residual, so one replica can save this, and any number of them can resume
        from it with the same losses up to rounding. A rule's per-replica state that cannot be averaged is left as is.
        The state of ``compression`` is gathered from all replicas, and needs the same mesh.
        """
        self._refresh(collective=True)
        means = run_program(together(*map(average_state, self._cache.stacks)), self._process_groups.by_axis)
        return self._pack_state(means, merged=True)

    def _pack_state(self, means: Sequence[Mapping[str, Tensor]], merged: bool = False) -> dict[str, Any]:
        encoded = {} if self._encoding is None else self._encoding.export_state(self._list_targets(), merged)
        # The base class packs ``self.state``, and runs the user's hooks on the result.
        live, self.state = self.state, defaultdict(dict)
        try:
            for views, mean in zip(self._cache.views, means, strict=True):
                for param, entry in export_state(views.stack, mean).items():
                    self.state[param] = entry | views.strip_fields(live[param]) | encoded.get(param, {})
            return super().state_dict()
        finally:
            self.state = live

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load this rank's ``state_dict()``, or a :meth:`merged_state_dict`.

        Raises:
            InputError: If the state belongs to another rank, rule or model. The optimizer is then unchanged.
        """
        # The base class would cast counters and ranks to the dtype of the parameters.
        state_dict = dict(state_dict)
        for pre_hook in self._optimizer_load_state_dict_pre_hooks.values():
            state_dict = pre_hook(self, state_dict) or state_dict
        self._builder.follow_edits(self.rule, self.param_groups)
        expected, got = (
            [(group.get("role"), len(group["params"])) for group in groups]
            for groups in (self.param_groups, state_dict["param_groups"])
        )
        if got != expected:
            raise InputError(f"got parameter groups with the roles and sizes {got}; expected {expected}")
        keys = chain.from_iterable(group["params"] for group in state_dict["param_groups"])
        params = chain.from_iterable(group["params"] for group in self.param_groups)
        entries = state_dict["state"]
        saved = {param: entries[key] for key, param in zip(keys, params, strict=True) if key in entries}
        loaded = [
            ParamGroup({**new, "params": old["params"], "param_names": old["param_names"]}, self.rule)
            for old, new in zip(self.param_groups, deepcopy(state_dict["param_groups"]), strict=True)
        ]
        resumed = (0, {}) if self._encoding is None else self._encoding.read_state(self._list_targets(), saved)
        self._cache.load(self.rule, loaded, {param: strip_encoding_state(x) for param, x in saved.items()}, self.state)
        if self._encoding is not None:
            self._encoding.restore(*resumed)
        self.param_groups[:] = loaded
        for post_hook in self._optimizer_load_state_dict_post_hooks.values():
            post_hook(self)


class RuleOptimizer(RuleOptimizerBase):
    """Any rule of :mod:`simdist.optimizers`, or your own, as a ``torch.optim.Optimizer``.

    ``RuleOptimizer(model, simdist.optimizers.Muon(lr=0.02))``

    The rule holds the hyperparameters. The other arguments are those of :class:`OrthDion`.
    """


class OrthDion(RuleOptimizerBase):
    """Orth-Dion (arXiv 2605.16341) for one process, DDP or FSDP2, with AdamW for embeddings, head and vectors.

    It runs the same code as the scenario optimizer ``orth_dion``. Create it after wrapping the model. With
    ``replicas``, ``grad`` holds each replica's own gradient, so clipping acts on that, and all replicas must take or
    skip a step together, as they do under ``GradScaler``.

    Edits of ``param_groups`` and ``state`` apply from the next step, and all ranks must make them. A new ``rank`` keeps
    the residual and restarts the basis. A group's ``momentum``, which cyclic schedulers set, is its rule's ``mu`` or
    first beta. Orth-Dion's matrices have neither, so it does not affect them. Each step replaces the tensors in
    ``state``.

    Examples:
        >>> model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 8), nn.Linear(8, 16))
        >>> optimizer = OrthDion(model, lr=0.02, rank=2, auxiliary={"lr": 0.003})
        >>> [(group["role"], group["lr"]) for group in optimizer.param_groups]
        [('matrix', 0.02), ('embedding', 0.003), ('vector', 0.003), ('head', 0.003)]

    Args:
        params: A module, whose layer types determine the roles (:func:`simdist.optim.roles.infer_roles`), or
            parameters, named parameters or groups. A group may set ``role``, ``lr``, ``weight_decay`` and the other
            settings of its rule. Without a module or role, every parameter with two or more dimensions is a matrix.
        replicas: The replicas that the optimizer synchronizes, by exchanging the matrices' factors and averaging the
            other gradients. Pass the DDP module, whose own all-reduce is then disabled, or the replicate dimension of
            a mesh whose shard dimension was given to ``fully_shard``, or a process group. The replicas must start with
            equal parameters. If None, the gradients must already be averaged, as by DDP or FSDP2.
        roles: Maps name patterns to ``matrix``, ``stacked``, ``embedding``, ``head`` or ``vector``, like the setting
            ``workload.roles``. It overrides the groups and the inferred roles.
        seed: With a matrix's name, determines its initial basis. Must be equal on all ranks.
        factor_dtype: The dtype in which factors are sent and summed. None uses that of the parameters.
        find_unused_parameters: Whether ``replicas`` that are not a DDP module may leave gradients None. This costs an
            all-reduce of four bytes per parameter tensor.
        wire: The codecs for ``grads``, ``factors`` and ``statistics``, as in a scenario. They apply to what the
            optimizer sends, and not to FSDP's own collectives.
        compression: What a scenario sets as ``compression.replicas``: a compressor, or ``{"groups": {...}}``. It runs
            in ``step()``, after any clipping. Its state is in ``state_dict()``, but not in ``state``.
        buckets: Runs the schedule of ``overlap.policy: dataflow`` with so many buckets: messages that do not depend on
            each other are sent together, and with more than one bucket, during the backward pass. That takes a copy of
            the gradients, and process groups for each bucket. None sends gradients and then factors, in ``step()``.
        one_hop: What a scenario sets as ``mesh.one_hop``: two replicas average by exchanging their payloads.
        settings: The settings of :class:`simdist.optimizers.OrthDion`: ``lr``, either ``rank`` or ``rank_fraction``,
            and optionally ``form``, ``factor_codec``, ``weight_decay``, ``auxiliary`` and others.

    Raises:
        InputError: If a setting, role or sharding is invalid, or parameters are flattened, as by FSDP1 or DeepSpeed.

    Warns:
        UserWarning: In a step, once, if no role was given and no hidden matrix was found, or if a setting such as
            ``amsgrad`` has no effect in any group.
    """

    def __init__(
        self,
        params: Params,
        *,
        replicas: Replicas = None,
        roles: Mapping[str, str] | None = None,
        seed: int = 0,
        factor_dtype: torch.dtype | None = None,
        find_unused_parameters: bool = False,
        wire: Mapping[str, str | Codec] | None = None,
        compression: Aggregation | Mapping[str, Any] | str | None = None,
        buckets: int | None = None,
        one_hop: bool = False,
        **settings: Any,
    ) -> None:
        super().__init__(
            params,
            make_rule(orth_dion.OrthDion, settings),
            replicas=replicas,
            roles=roles,
            seed=seed,
            factor_dtype=factor_dtype,
            find_unused_parameters=find_unused_parameters,
            wire=wire,
            compression=compression,
            buckets=buckets,
            one_hop=one_hop,
        )


def unscale_gradients(params: Iterable[Tensor], groups: ProcessGroups, found_inf: Tensor, scale: Tensor | None) -> bool:
    """Divide the gradients by this replica's ``GradScaler`` scale, and return whether they are finite on all replicas.

    Args:
        scale: None if the script has already unscaled them.
    """
    if scale is not None:
        inverse = scale.double().reciprocal().float()
        for param in params:
            if param.grad is not None:
                to_local(param.grad).mul_(inverse.to(param.device))
    return not run_program(groups.replicas.sum(found_inf.reshape(1)), groups.by_axis).item()


def collect_gradients(stacks: Sequence[ParamStack], groups: ProcessGroups, find_unused: bool) -> dict[Tensor, Tensor]:
    """Return the padded gradient shard of each parameter to update.

    Args:
        find_unused: Whether the replicas first agree on which parameters have a gradient on any of them.

    Raises:
        InputError: If a gradient is sparse, or is missing and the other replicas cannot know that.
    """
    entries = [(stack, name, param) for stack in stacks for name, param in stack.params.items()]
    used = [param.grad is not None for _, _, param in entries]
    replicas = groups.replicas
    if replicas.size > 1 and find_unused and entries:
        flags = torch.tensor(used, dtype=torch.int32, device=entries[0][2].device)
        used = run_program(replicas.sum(flags), groups.by_axis).bool().tolist()
    # DDP makes the replicas agree, or raises its own error.
    requires_all = replicas.size > 1 and groups.ddp is None and not find_unused and any(used)
    grads: dict[Tensor, Tensor] = {}
    for (stack, name, param), is_used in zip(entries, used, strict=True):
        if not is_used:
            if requires_all and param.requires_grad:
                raise InputError(
                    f"got no gradient for {name!r} on replica {replicas.index}; expected one for every trainable "
                    "parameter, or find_unused_parameters=True"
                )
            continue
        grad = torch.zeros_like(param) if param.grad is None else param.grad
        if grad.is_sparse:
            raise InputError(f"got a sparse gradient for {name!r}; expected a dense one")
        grads[param] = stack.to_shard(grad)
    return grads
