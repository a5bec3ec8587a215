"""simdist's optimizers as ordinary ``torch.optim.Optimizer`` classes, for training scripts with DDP or FSDP2.

A *rule* is an optimizer of :mod:`simdist.optimizers`. It updates a *stack* of equally shaped parameters at once, and
the *role* of a parameter (matrix, embedding, ...) selects its rule. A *program* is a coroutine that awaits collectives,
a *wave* is the collectives that it awaits together, and an *exchange* is a wave that crosses between replicas. A
parameter's *entry* is its dict in ``optimizer.state``. A *residual* is state that differs between replicas, such as an
error-feedback buffer.
"""

from simdist.optim.optimizer import OrthDion, RuleOptimizer
from simdist.optim.scenario_optimizer import build_optimizer

__all__ = ["OrthDion", "RuleOptimizer", "build_optimizer"]
