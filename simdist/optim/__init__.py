"""simdist's optimizers as ordinary ``torch.optim.Optimizer`` classes, for training scripts with DDP or FSDP2."""

from simdist._src.extras.real_jobs import OrthDion, RuleOptimizer, build_optimizer

__all__ = ["OrthDion", "RuleOptimizer", "build_optimizer"]
