"""Update rules as values: ``init`` makes a state, ``update`` turns (parameter, gradient, state) into new ones.

A rule works on a *stack* of parameters of equal shape, so that one collective and one batched kernel serve many
matrices, and owners can be dealt out ("worker j orthonormalises matrix j", as microsoft/dion does).
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar, NamedTuple

import torch
from pydantic import AfterValidator
from torch import Tensor

from simdist.compat.signatures import accept_old_arguments, init_stack
from simdist.program import MeshShape, Worker
from simdist.program.state_serialization import tensors_of
from simdist.registry import Registry
from simdist.settings import Fraction, NaturalFloat, PositiveFloat, Settings


def _below_one(value: float) -> float:
    if value >= 1:
        raise ValueError(f"got {value!r}; expected a number from 0 to less than 1")
    return value


#: a decay factor of a running mean or sum: 0 remembers nothing, 1 would never forget
Decay = Annotated[Fraction, AfterValidator(_below_one)]


@accept_old_arguments(init_stack)
@dataclass(frozen=True)
class Stack:
    """Parameters of equal shape and role that one rule updates together.

    Attributes:
        names: what stands at each place, in order; beyond come dummies.
        shape: full unsharded shape of one of them, (m, n) for matrices, (m,) for vectors.
        rows: rows of one worker's shard, ceil(m / shards); missing rows of the last shards are zeros and stay so.
        count: length of the stack; beyond ``len(names)`` come all-zero dummies whose bytes are real (card 0).
        decay: weight decay that applies; 0: none; True: the rule's own.
        keys: name of the matrix at each place, None for none. Where shards hold other matrices each, those of all
            shards, ``shards x count``; else as ``names``.
        title: for the ledger's ``tensor`` column.
        skips: parameters may sit out steps, each by itself, so that their counters differ (:meth:`counter`).
        turned: True for the transposes of matrices, which a rule may work on by :meth:`transposed`.
    """

    names: tuple[str, ...]
    shape: tuple[int, ...]
    rows: int
    count: int
    mesh: MeshShape
    decay: float
    keys: tuple[str | None, ...]
    title: str
    skips: bool = False
    turned: bool = False

    @classmethod
    def of(
        cls, names: Sequence[str], shape: tuple[int, ...], rows: int, count: int, mesh: MeshShape, decay: float
    ) -> Stack:
        """Return a stack of parameters, all shards holding rows of each."""
        dummies = count - len(names)
        title = "+".join(names) + (f"+{dummies} dummies" if dummies else "")
        return cls(tuple(names), shape, rows, count, mesh, decay, (*names, *(None,) * dummies), title)

    def transposed(self) -> Stack:
        """Return the stack of the transposed matrices; only where no shard holds rows of them."""
        assert self.rows == self.shape[0]
        return replace(self, shape=self.shape[::-1], rows=self.shape[1], turned=not self.turned)

    @property
    def local_numel(self) -> int:
        """Numbers that one worker holds of the whole stack, padding and dummies included."""
        return self.count * self.rows * math.prod(self.shape[1:])

    def counter(self, x: Tensor) -> Tensor:
        """Return zero steps for a state: one number, or ``[..., count, 1, ...]`` where parameters may sit out some."""
        if not self.skips:
            return torch.zeros((), dtype=torch.float64)
        lead = x.ndim - 1 - len(self.shape)
        return x.new_zeros((*(1,) * lead, self.count, *(1,) * len(self.shape)), dtype=torch.float64)

    @property
    def padding(self) -> float:
        """The share of places that hold a dummy, on average over the shards."""
        return self.keys.count(None) / len(self.keys)

    def per_matrix(self, like: Tensor, worker: Worker, make: Callable[[str], Tensor]) -> Tensor:
        """Return ``make(name)`` for the matrix at each place, ``[..., count, *its shape]``; zeros for dummies.

        The same whatever the mesh. With as many leading worker axes as ``like`` (``[..., count, rows, n]``) has.
        """
        made = [make(key) for key in self.keys if key is not None]
        whole = like.new_zeros((len(self.keys), *made[0].shape))
        whole[[place for place, key in enumerate(self.keys) if key is not None]] = torch.stack(made).to(whole)
        whole = whole.reshape((1,) * (like.ndim - 3) + whole.shape)
        return worker.dealt(whole, -1 - made[0].ndim)


class Rule(Settings, ABC):
    """An update rule; its fields are its hyper-parameters.

    Tensors handed to a rule are ``[..., count, rows, n]`` (``[..., count, rows]`` for vectors), this worker's rows.

    Attributes:
        lr: learning rate; ``lr_schedule`` scales it from step to step.
        weight_decay: decoupled, ``(1 - lr wd) x``, on hidden matrices only; 0 under every rule, whatever the
            reference's class has (docs/catalogue.md).
    """

    name: str
    lr: PositiveFloat
    weight_decay: NaturalFloat = 0.0

    #: True when the rule acts on each number by itself, so that it runs on shards without communication
    elementwise: ClassVar[bool] = False
    #: arithmetic operations for each number that an update passes over, beyond what the rule books by itself
    #: (:mod:`simdist.optimizers.cost_accounting`)
    operations: ClassVar[float] = 0.0
    #: True when the rule is about matrices, so that a parameter of more dimensions is a batch of them (experts)
    by_matrix: ClassVar[bool] = False

    @classmethod
    def to_plan(cls, given: Collection[str]) -> dict[str, Any]:
        """Return values for settings that a rule cannot be without, where a plan was not given them.

        Bytes and seconds do not depend on a learning rate. What they do depend on has a usual value, which the plan
        shows.

        Args:
            given: the settings that were given.
        """
        lr = cls.model_fields["lr"]
        return {"lr": 1e-3} if lr.is_required() and "lr" not in given else {}

    @property
    def matrix_decay(self) -> float:
        """The weight decay of hidden matrices where nothing else is said of one."""
        return self.weight_decay

    @property
    def cycle(self) -> int:
        """Steps after which an update asks for the same again: as many as a plan must look at."""
        return 1

    def multiple(self, mesh: MeshShape) -> int:
        """Return the number that a stack's length is padded to a multiple of (1: no dummies)."""
        return 1

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        """Raise InputError when the rule cannot treat a matrix of this full shape (rank too large, ...)."""

    def check_stacked(self, name: str) -> None:
        """Raise InputError when the rule cannot treat matrices of which every shard holds others (stacked experts)."""

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        """Return True when the rule itself brings the replicas together (low-rank factors instead of gradients).

        Otherwise gradients arrive averaged over replicas.
        """
        return False

    def rule_for(self, role: str) -> Rule:
        """Return the rule for a parameter of this role (``matrix``, ``embedding``, ``head``, ``vector``)."""
        return self

    def suited(self, shape: tuple[int, ...]) -> Rule:
        """Return the rule for a parameter of this full shape that :meth:`rule_for` gave to this rule: itself."""
        return self

    def decayed(self, stack: Stack, x: Tensor, lr: float) -> Tensor:
        """Return ``(1 - lr wd) x`` where weight decay applies, else ``x``: decoupled, by the unscaled rate (card 0)."""
        decay = self.weight_decay if stack.decay is True else stack.decay
        return x * (1.0 - lr * decay) if decay > 0 else x

    @abstractmethod
    def init(self, stack: Stack, x: Tensor, worker: Worker) -> Any:
        """Return the state for parameters ``x``: a NamedTuple of tensors (with or without leading worker axes)."""

    @abstractmethod
    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, Any]:
        """Return the new parameters and state.

        ``grad`` is this worker's rows of the gradient, averaged over shards, and over replicas unless
        :meth:`syncs_replicas`. ``lr`` is the scheduled learning rate. ``worker`` comes labelled for the ledger. With
        ``worker.measures`` the rule notes diagnostics by ``worker.observe``.
        """

    def evaluated(self, stack: Stack, x: Tensor, state: Any, worker: Worker) -> Tensor:
        """Return the parameters at which the model is to be judged: this worker's rows of them, laid out as ``x``.

        ``x`` itself, but for methods that train other parameters than they hand out (schedule-free, averages of
        iterates). Validation, the final parameters and their hash are taken there. Local, and no part of training.
        """
        return x

    @property
    def has_modes(self) -> bool:
        """Whether the model is judged at other parameters than are trained (:meth:`evaluated`)."""
        return type(self).evaluated is not Rule.evaluated

    def state_bytes(self, state: Any, worker: Worker) -> float:
        """Return the bytes of a state that one worker holds; an update reads and writes them all.

        Numbers without dimensions (counters) do not count.
        """
        return float(sum(worker.ops.own_bytes(x) for x in tensors_of(state) if x.ndim))


class NoState(NamedTuple):
    """The state of a rule that remembers nothing."""


optimizers: Registry[type[Rule]] = Registry("optimizer")

__all__ = ["MeshShape", "NoState", "Rule", "Stack", "optimizers"]
