"""The settings of stochastic weight averaging (Izmailov et al., arXiv 1803.05407)."""

from __future__ import annotations

from simdist._src.base.settings import NonNegativeInt, PositiveInt, Settings


class SWASettings(Settings):
    """Stochastic weight averaging: an equally weighted mean of the parameters, like ``torch.optim.swa_utils``.

    Attributes:
        start: the step whose resulting parameters enter the average first. Until then, the current parameters are
            evaluated.
        every: number of steps between the parameters that enter the average.
        norm_batches: number of training batches per worker on which batch norm statistics are recomputed for the
            average, as by ``update_bn``, whenever it is evaluated or saved. 0 uses the statistics of the model in
            training.
    """

    start: PositiveInt = 1
    every: PositiveInt = 1
    norm_batches: NonNegativeInt = 8

    def count_models(self, step: int) -> int:
        """Return the number of models in the average after ``step``.

        >>> [SWASettings(start=3, every=2).count_models(step) for step in range(1, 8)]
        [0, 0, 1, 1, 2, 2, 3]
        """
        return max(0, (step - self.start) // self.every + 1)
