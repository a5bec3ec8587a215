"""The base class of the ``torch.optim`` optimizers: their construction, step and state dict."""

from __future__ import annotations

import warnings
import weakref
from abc import ABC
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Any, ClassVar, SupportsIndex, TypeAlias

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from simdist._src.base.errors import InputError
from simdist._src.base.files.folder_format import FORMAT_KEY, FORMAT_VERSION
from simdist._src.extras.real_jobs import step_checks
from simdist._src.extras.real_jobs.backward_overlap import BackwardOverlap
from simdist._src.extras.real_jobs.buckets import assign_by_unit
from simdist._src.extras.real_jobs.checkpoint_loading import Groups, match_groups, read_layouts, select_entries
from simdist._src.extras.real_jobs.collectives import AxisGroups, run_program
from simdist._src.extras.real_jobs.encoding import Encoding, Target, read_step
from simdist._src.extras.real_jobs.gradient_norms import Clipping, compute_norm
from simdist._src.extras.real_jobs.gradients import collect_gradients, unscale_gradients
from simdist._src.extras.real_jobs.group_builder import GroupBuilder
from simdist._src.extras.real_jobs.group_settings import check_no_preparation, describe_update
from simdist._src.extras.real_jobs.param_stack import ParamStack, UpdateSettings
from simdist._src.extras.real_jobs.param_state import average_state, export_state
from simdist._src.extras.real_jobs.process_groups import ProcessGroups, Replicas
from simdist._src.extras.real_jobs.rank_state import (
    Entries,
    ExportedTensors,
    Origin,
    gather_entries,
    select_rank_keys,
    split_origin,
)
from simdist._src.extras.real_jobs.reduction_takeover import register_averaging_optimizer
from simdist._src.extras.real_jobs.role_check import accept_roles, cancel_role_check, schedule_role_check
from simdist._src.extras.real_jobs.roles import ROLES, name_parameters
from simdist._src.extras.real_jobs.stack_cache import StackCache
from simdist._src.extras.real_jobs.stack_update import StackUpdate
from simdist._src.extras.real_jobs.step_program import StepProgram
from simdist._src.extras.real_jobs.wrapper_control import WrapperControl
from simdist._src.extras.real_jobs.wrapper_search import end_searches, start_search
from simdist._src.extras.real_jobs.wrappers import (
    check_not_replaced,
    find_calling_scaler,
    is_called_from,
    run_unwrapped,
)
from simdist._src.runs.storage.migration.steps import upgrade_pickle
from simdist._src.training.aggregation import Aggregation
from simdist._src.training.optimizers import Rule
from simdist._src.training.optimizers.device_kernels import run_gpu_kernels
from simdist._src.worker.codecs import Codec
from simdist._src.worker.program import together
from simdist._src.worker.program.transfer_labels import ExchangeOptions

Params: TypeAlias = nn.Module | Iterable[Tensor] | Iterable[tuple[str, Tensor]] | Iterable[dict[str, Any]]


class RuleOptimizerBase(torch.optim.Optimizer, ABC):
    """Base class of the torch optimizers that run a simdist algorithm (``rule``), such as Muon, under DDP or FSDP2."""

    _encoding: Encoding | None = None
    _overlap: BackwardOverlap | None = None
    _consolidated: Entries | None = None
    _exported: ExportedTensors | None = None
    _has_compared_gradients = False
    _has_overflowed = False
    _steps = 0
    #: The value of ``_steps`` at the scheduler's last step.
    _scheduled_steps = 0
    _clipping: Clipping | None = None
    #: The number of process groups between replicas that the buckets share.
    _communicators = 2
    _sent_bytes: Mapping[str, int] = {}
    #: Whether each replica steps on its own, and whether the parameters belong to a model that DDP may wrap.
    _is_local: ClassVar[bool] = False
    _may_be_wrapped: ClassVar[bool] = True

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
        self._process_groups.is_local = self._is_local
        self._rounded_roles: set[str] = set()
        for key, value in {"buckets": buckets, "one_hop": one_hop}.items():
            if value:
                self._process_groups.require_replicas(key)
        self._seed = seed
        self._factor_dtype = factor_dtype
        self._find_unused = find_unused_parameters
        if getattr(rule, "factor_codec", None) is not None:
            self._process_groups.require_replicas("factor_codec")
        if wire or compression is not None:
            self._encoding = Encoding(wire, compression, self._process_groups, seed)
            if factor_dtype is not None and "factors" in self._encoding.wire:
                raise InputError(f"factor_dtype: got {factor_dtype} and a codec for wire.factors; expected one of them")
        module = params if isinstance(params, nn.Module) else None
        self._module = None if module is None else weakref.ref(module)
        self._builder = GroupBuilder(module, roles or {})
        by_unit = assign_by_unit(module, buckets) if module is not None and buckets else {}
        self._cache = StackCache(
            self._builder.names, self._process_groups, seed, buckets, self._encoding, by_unit, self._builder.transposed
        )
        if self._builder.is_partition and replicas is not None:
            raise InputError("replicas: got a value under ZeroRedundancyOptimizer, whose ranks differ; expected None")
        # Cyclic schedulers require the key "momentum". None stands for each rule's own value.
        defaults = {"lr": rule.lr, "momentum": None}
        self._is_constructed = False
        super().__init__(name_parameters(params) if isinstance(params, nn.Module) else params, defaults)
        self._is_constructed = True
        self._builder.check_arguments(rule)
        check_no_preparation(rule, self.param_groups)
        model = replicas if isinstance(replicas, nn.Module) else None
        self._wrappers = WrapperControl(self._process_groups, self._builder.names, module, model)
        self._wrappers.refresh_groups()
        self._wrappers.check_parameters()
        self._refresh()
        self._suspend_all_reduce()
        if self._process_groups.replicas.size > 1 and self._may_be_wrapped and not self._wrappers.has_wrapper:
            start_search(self._builder.names, self._inspect_module)
        self._create_overlap()
        if module is not None:
            estimates, transposed = self._builder.list_inferred_roles(), self._builder.transposed
            schedule_role_check(module, estimates, self._describe_roles(), transposed, self._find_unused)

    def _describe_roles(self) -> dict[str, object]:
        """Return what each role means for a parameter's update and messages."""
        if self._encoding is not None or self._is_local:  # a compressor may select parameters by role
            return {role: role for role in ROLES}
        return {role: describe_update(self.rule, role) for role in ROLES}

    @property
    @run_unwrapped
    def sent_bytes(self) -> dict[str, int]:
        """The bytes that this rank sent for the last step, by axis, such as ``{"replicas": 4096, "shards": 512}``.

        The count assumes ring algorithms, and excludes FSDP's collectives.
        """
        return dict(self._sent_bytes)

    def _suspend_all_reduce(self) -> bool:
        """Disable the gradient all-reduce of DDP or HSDP, since this optimizer synchronizes the replicas itself.

        Returns True if the all-reduce was still enabled, so the current gradients are already averaged. The all-reduce
        resumes when an ordinary optimizer, such as ``torch.optim.AdamW``, steps the same model.
        """
        if "replicas" in self._process_groups.by_axis:
            register_averaging_optimizer(self)
        return self._wrappers.suspend_all_reduce()

    def _inspect_module(self, module: nn.Module) -> bool:
        self._apply_group_edits()
        return self._wrappers.inspect(module)

    def _apply_group_edits(self) -> None:
        self._builder.apply_group_edits(self.rule, self.param_groups)
        if self._builder.needs_ddp_check:
            self._wrappers.refresh_groups()

    def _create_overlap(self) -> None:
        """Overlap communication with backward if there are several gradient buckets and replicas, or warn why not."""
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
        """Add parameters, as one entry of ``param_groups`` for each role (matrix, embedding, ...) among them."""
        count = len(self.param_groups)
        self._builder.apply_group_edits(self.rule, self.param_groups)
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
        """Rebuild the cached batches of same-shaped parameters after edits of ``param_groups`` or ``state``.

        ``collective=True`` permits an all-reduce of the state, so all ranks must then make this call.
        """
        self._apply_group_edits()
        self._cache.refresh(self.rule, self.param_groups, self.state, collective)

    def _list_targets(self, stacks: Sequence[ParamStack] | None = None) -> list[Target]:
        groups = {stack: self.param_groups[stack.group] for stack in (self._cache.stacks if stacks is None else stacks)}
        return [Target.from_group(stack, group["role"], float(group["lr"])) for stack, group in groups.items()]

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Whether ``GradScaler`` must call :meth:`step` even after an overflow, so that all replicas skip together."""
        # Lightning also reads this flag, and would reject gradient clipping.
        return self._process_groups.replicas.size > 1 and find_calling_scaler() is not None

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient, and return the result of ``closure``. All ranks must call it."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with ExitStack() as contexts:
            for device in {param.device.type for param in self._builder.names}:
                if torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device):
                    contexts.enter_context(torch.autocast(device, enabled=False))
            self._take_step()
        return loss

    @contextmanager
    def average_replicas(self) -> Iterator[None]:
        """Temporarily average the model over replicas, to evaluate or save it. All ranks must enter it.

        With local steps, the context gives the model the mean of the replicas' weights and buffers, which is what a
        scenario evaluates. Between outer steps, this costs an all-reduce of the weights. Each replica's own values are
        restored on exit. Without local steps, this is a no-op.
        """
        yield

    def _take_step(self) -> None:
        if self._overlap is not None:
            self._overlap.start_remaining()
        self._refresh(collective=True)
        names = self._builder.names
        groups = self._process_groups
        self._builder.check_before_step(self.rule, self.param_groups)
        end_searches(names.keys())
        if self._builder.needs_ddp_check:
            self._wrappers.check_parameters()
            self._builder.needs_ddp_check = False
        # A DDP or HSDP wrapper has already averaged this step's gradients if it is new or another optimizer used it.
        are_averaged = self._suspend_all_reduce()
        groups.check_initialized_first()
        fixed = {"seed": self._seed, "factor_dtype": self._factor_dtype, "wire": None, "compression": None}
        fixed |= {"buckets": self._cache.buckets}
        self._builder.report_unused_keys(self.rule, self.param_groups, fixed)
        found_inf = getattr(self, "found_inf", None)
        scale = getattr(self, "grad_scale", None)
        is_finite = not isinstance(found_inf, Tensor) or unscale_gradients(names, groups, found_inf, scale)
        self._has_overflowed |= not is_finite
        grads = collect_gradients(self._cache.stacks, groups, self._find_unused) if is_finite else {}
        if not is_finite and (scaler := find_calling_scaler()) is not None:
            for flag in scaler._found_inf_per_device(self).values():
                flag.fill_(1)  # so that all replicas keep the same scale
        if is_finite and self._encoding is not None and not read_step(self.state):  # groups can be added until now
            self._encoding.check_groups(self._list_targets())
        if self._module is not None and (module := self._module()) is not None:
            cancel_role_check(module)
            if is_finite and not grads:
                check_not_replaced(module, names)
        self._update(grads, is_finite, are_averaged)
        self._consolidated = None
        self._sent_bytes = groups.collect_sent_bytes()

    def _update(self, grads: Mapping[Tensor, Tensor], is_finite: bool, are_averaged: bool) -> None:
        """Run an optimizer step on the parameters in ``grads``, which has this rank's zero-padded gradient shards.

        ``is_finite`` is False after a ``GradScaler`` overflow, which skips the update. ``are_averaged`` says that DDP
        or HSDP has already all-reduced the gradients.
        """
        active = [views for views in self._cache.views if any(param in grads for param in views.stack.params.values())]
        stacks = [views.stack for views in active]
        with self._check_step(grads, are_averaged):
            if self._overlap is not None and self._overlap.finish(stacks, grads):
                self._commit(self._overlap.encoding)
            elif is_finite:
                self._run_step(stacks, grads)
        for views in self._cache.views:
            views.publish(self.state, stepped=views in active)
        if self._overlap is not None:
            self._overlap.register_hooks(stacks, grads, self._begin_encoding())

    @torch.no_grad()
    @run_unwrapped
    def compute_grad_norm(self) -> Tensor:
        """Return the mean of the replicas' gradient norms, which is equal on all ranks. All ranks must call it.

        Gradients differ between replicas if this optimizer replaces DDP's all-reduce. Use this common value to decide
        whether to skip a step. An inf or NaN in any gradient makes the result non-finite. Replicas send only a scalar.
        """
        if self._overlap is not None:
            self._overlap.start_remaining()
        self._refresh(collective=True)
        groups = self._process_groups
        stacks = self._cache.stacks
        grads = {x: stack.to_shard(x.grad) for stack in stacks for x in stack.params.values() if x.grad is not None}
        norm = run_program(compute_norm(stacks, grads, of_mean=False), groups.by_axis)
        mean: Tensor = run_program(groups.replicas.mean(norm.reshape(1)), groups.by_axis)
        return mean[0]

    def _begin_encoding(self) -> Encoding | None:
        return None if self._encoding is None else self._encoding.begin_step(self.state)

    def _run_step(self, stacks: Sequence[ParamStack], grads: Mapping[Tensor, Tensor]) -> None:
        program = self._prepare_step(stacks, grads, self._begin_encoding(), is_early=False)
        if self._cache.buckets is None:
            program.run_sequentially(grads, self._process_groups.by_axis, self._clipping)
        else:
            program.start_exchanges(grads, self._process_groups.by_axis).finish()
        self._commit(program.encoding)

    @contextmanager
    def _check_step(self, grads: Mapping[Tensor, Tensor], are_averaged: bool) -> Iterator[None]:
        """Wrap an optimizer step in periodic checks that warn of diverged replicas or of updates lost to rounding.

        Equal ``grads`` on two replicas also cause a warning, because they suggest a redundant all-reduce.
        ``are_averaged`` says that DDP or HSDP is known to have run that all-reduce. This is tolerated in step 1.
        """
        self._steps += bool(grads)
        is_due = bool(grads) and step_checks.is_check_due(self._steps) and not self._process_groups.has_placeholders
        with ExitStack() as checks:
            if is_due:
                checks.enter_context(step_checks.check_updates_survive(self.param_groups, self._rounded_roles))
            if is_due and self._process_groups.grad_axis.size > 1:
                replicas = self._process_groups.by_axis["replicas"]
                checksum = step_checks.compute_checksum(grads.keys())
                checks.enter_context(step_checks.check_weights_agree(checksum, replicas, self._steps))
                if not (self._has_compared_gradients or (are_averaged and self._steps == 1)):
                    checksum = step_checks.compute_checksum(grads.values())
                    self._has_compared_gradients = checksum != 0
                    checks.enter_context(step_checks.check_gradients_differ(checksum, replicas))
            yield

    def _commit(self, encoding: Encoding | None) -> None:
        if encoding is not None:
            encoding.commit([param for stack in self._cache.stacks for param in stack.params.values()])

    def _prepare_step(
        self, stacks: Sequence[ParamStack], used: Collection[Tensor], encoding: Encoding | None, is_early: bool
    ) -> StepProgram:
        updates = [StackUpdate(stack, self._read_settings(stack), used, is_early) for stack in stacks]
        replicas = self._process_groups.grad_axis
        return StepProgram(self._list_targets(stacks), updates, replicas, encoding, self._factor_dtype)

    def _can_step(self, stacks: Collection[ParamStack]) -> bool:
        """Return whether ``stacks``, cached batches of same-shaped parameters, still match ``param_groups``."""
        self._builder.apply_group_edits(self.rule, self.param_groups)
        is_current = self._cache.refresh_hyperparameters(self.rule, self.param_groups, self.state)
        return is_current and set(stacks) <= set(self._cache.stacks)

    def _read_settings(self, stack: ParamStack) -> UpdateSettings:
        group = self.param_groups[stack.group]
        rule = self._cache.get_rule(stack)
        # A rule may delegate some shapes to another one, whose learning rate follows the same schedule.
        chosen = rule.select_for_shape(stack.assignment.shape)
        lr = float(group["lr"]) * (chosen.lr / rule.lr)
        # A rule that wraps a torch optimizer applies ``maximize`` itself.
        maximize = bool(group.get("maximize")) and not hasattr(rule, "maximize")
        first = next(iter(stack.params.values()))
        if first.is_cuda and first.dtype != torch.float64:
            chosen = run_gpu_kernels(chosen)
        return UpdateSettings(chosen, lr, float(group["weight_decay"]), maximize)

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
        own = {key: getattr(self, key) for key in (*keys, "_clipping", "_communicators")}
        own[FORMAT_KEY] = FORMAT_VERSION
        return {**super().__getstate__(), **own, "state": state, "_module": None, "_is_constructed": True}

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Scripts also call this method to replace only ``state``.
        super().__setstate__(upgrade_pickle(state) if "_cache" in state else state)
        if "_cache" in state:
            self._cache.create_workers()
            self._rounded_roles = set()
            for views in self._cache.views:
                views.publish(self.state)
            # A copied DDP module has lost its communication hook. If it refers to this optimizer, it is not yet fully
            # restored at this point.
            self._builder.needs_ddp_check = True
            self._wrappers = WrapperControl(self._process_groups, self._builder.names, None, None)
            if hasattr(self._process_groups.ddp, "reducer"):
                self._suspend_all_reduce()
            self._create_overlap()

    def __copy__(self) -> RuleOptimizerBase:
        copy = object.__new__(type(self))
        copy.__setstate__({**self.__getstate__(), "state": self.state})
        copy._wrappers = self._wrappers
        return copy

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, without communication, for ``torch.save`` or ``torch.distributed.checkpoint``.

        If the optimizer was built with ``replicas``, some buffers, such as error-feedback residuals, differ between
        replicas. Then either save on all ranks, or call :meth:`consolidate_state_dict` on all ranks first.
        """
        with _allow_version_counters():
            self._refresh()
            entries = self._export_entries([{}] * len(self._cache.stacks))
            if self._consolidated is not None:
                entries = {param: self._consolidated.get(param, {}) | entry for param, entry in entries.items()}
            return self._pack_state(entries, is_complete=self._consolidated is not None)

    @run_unwrapped
    def consolidate_state_dict(self) -> None:
        """Send the optimizer state that differs between ranks to rank 0. All ranks must call it.

        Until the next step, rank 0 keeps a copy of every replica's optimizer state in its ``state_dict()``. All
        replicas can resume exactly from that dict. The dict also loads on another mesh. Lightning calls this method.
        """
        with _allow_version_counters():
            self._refresh(collective=True)
            entries = self._drop_shared(self._export_entries([{}] * len(self._cache.stacks)))
            groups = {axis: group for axis, group in self._process_groups.by_axis.items() if axis != "workers"}
            for axis, group in groups.items():
                entries = gather_entries(entries, group, over_shards=axis != "replicas", to_all=False)
                # The first replica's other shards keep their rows, which a full state dict gathers.
                if axis == "replicas" and group.rank():
                    return
        self._consolidated = {param: select_rank_keys(entry) for param, entry in entries.items()}

    def _drop_shared(self, entries: Entries) -> Entries:
        """Return ``entries`` without the per-replica keys whose values are currently equal on all replicas."""
        return entries

    @run_unwrapped
    def merged_state_dict(self) -> dict[str, Any]:
        """Return a ``state_dict()`` in which per-replica buffers, as for error feedback, are averaged over replicas.

        All ranks must call it. Orth-Dion depends only on the buffers' mean, so one replica can save the result, and any
        number of replicas can resume from it, with the same losses up to rounding and quantization. A gradient
        compressor's state, and optimizer state that cannot be averaged, are gathered from all replicas.
        """
        groups = self._process_groups.by_axis
        with _allow_version_counters():
            self._refresh(collective=True)
            means = run_program(together(*map(average_state, self._cache.stacks)), AxisGroups(groups))
            entries = self._export_entries(means)
            if "replicas" in groups:
                entries = gather_entries(entries, groups["replicas"], over_shards=False, to_all=True)
            return self._pack_state(entries, is_complete=True)

    def _export_entries(self, means: Sequence[Mapping[str, Tensor]]) -> Entries:
        for stack in self._cache.stacks:
            stack.is_exported = True
        entries = {
            param: entry | views.strip_fields(self.state[param])
            for views, mean in zip(self._cache.views, means, strict=True)
            for param, entry in export_state(views.stack, mean).items()
        }
        # With broadcast_from_rank0, PyTorch would scramble a transposed tensor.
        return {param: tree_map_only(Tensor, Tensor.contiguous, entry) for param, entry in entries.items()}

    def _pack_state(self, entries: Entries, is_complete: bool) -> dict[str, Any]:
        # The base class packs ``self.state``, and runs the user's hooks on the result.
        live = self.state
        self.state = defaultdict(dict, entries)
        try:
            packed = super().state_dict()
        finally:
            self.state = live
        origin = None
        if any(map(select_rank_keys, entries.values())):
            origin = Origin.from_stacks(self._cache.stacks, is_complete)
            origin.write(packed["param_groups"])
        self._exported = ExportedTensors(entries, origin)
        return packed

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load this rank's own ``state_dict()``, or a state dict that covers all ranks.

        :meth:`consolidate_state_dict` and :meth:`merged_state_dict` provide the second kind, which may be from another
        world size. Raises InputError for rank-specific state of another rank or mesh, and for any state of another
        optimizer or model. The optimizer is then unchanged.
        """
        # The base class would cast counters and ranks to the dtype of the parameters.
        state_dict = dict(state_dict)
        for pre_hook in self._optimizer_load_state_dict_pre_hooks.values():
            state_dict = pre_hook(self, state_dict) or state_dict
        self._apply_group_edits()
        saved_groups, origin = split_origin(state_dict["param_groups"])
        groups = match_groups(self.rule, self.param_groups, saved_groups)
        keys = chain.from_iterable(group["params"] for group in saved_groups)
        params = chain.from_iterable(group["params"] for group in groups)
        entries = state_dict["state"]
        saved = {param: entries[key] for key, param in zip(keys, params, strict=True) if key in entries}
        layouts = read_layouts(groups, saved, self._builder.names)
        with self._builder.adopt_layouts(layouts):
            self._load_entries(groups, saved, origin)
        self.param_groups[:] = groups
        # A resumed run keeps its roles and layouts. Accelerate also reloads the state of a new optimizer.
        if not all(views.is_initial(self.state) for views in self._cache.views):
            self._builder.transposed.update(layouts)
            if self._module is not None and (module := self._module()) is not None:
                accept_roles(module)
        self._consolidated = None
        for post_hook in self._optimizer_load_state_dict_post_hooks.values():
            post_hook(self)

    def _load_entries(self, groups: Groups, saved: Entries, origin: Origin | None) -> None:
        def select(targets: Sequence[Target]) -> Entries:
            return select_entries(targets, self._encoding, saved, origin, self._exported)

        self._cache.load(self.rule, groups, saved, select, self.state)


@contextmanager
def _allow_version_counters() -> Iterator[None]:
    """Enter ``no_grad`` and leave ``inference_mode``, so that tensors created inside have a ``_version`` counter."""
    with torch.inference_mode(False), torch.no_grad():
        yield
