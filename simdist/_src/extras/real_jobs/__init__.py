"""simdist's optimizers as ordinary ``torch.optim.Optimizer`` classes, for training scripts with DDP or FSDP2.

- A *rule* is an algorithm of :mod:`simdist.optimizers`, such as Muon.
- A *role* is a kind of parameter (matrix, embedding, ...). The role selects the parameter's rule.
- A *stack* is a batch of same-shaped parameters that are updated together.
- A *program* is an optimizer step, or a part of one, written as a coroutine that awaits collectives.
- A *wave* is a set of concurrent collectives. An *exchange* is a wave with traffic between data-parallel replicas.
- An *entry* is the dict ``optimizer.state[param]``.
- A *residual* is state that differs between replicas, such as an error-feedback buffer.
"""

from simdist._src.extras.real_jobs.optimizer import OrthDion, RuleOptimizer
from simdist._src.extras.real_jobs.scenario_optimizer import build_optimizer

__all__ = ["OrthDion", "RuleOptimizer", "build_optimizer"]
