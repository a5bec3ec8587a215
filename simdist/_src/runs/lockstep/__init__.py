"""The training loop for lockstep runs, whose workers all issue the same operations in the same order."""
