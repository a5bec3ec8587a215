"""Support for running any ``torch.optim.Optimizer`` class as a simdist optimizer."""
