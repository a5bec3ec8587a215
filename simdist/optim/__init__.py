"""simdist's optimizers as ordinary ``torch.optim.Optimizer`` classes, for training scripts with DDP or FSDP2."""

from simdist.optim.optimizer import OrthDion, RuleOptimizer
from simdist.optim.scenario_optimizer import build_optimizer

__all__ = ["OrthDion", "RuleOptimizer", "build_optimizer"]
