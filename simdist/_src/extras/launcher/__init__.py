"""Running unmodified ``torch.distributed`` scripts on emulated ranks (``simdist launch``).

A *host* process imports torch once and forks the ranks. Each rank runs the script with a process group that passes
tensors to the *hub* through shared memory, and records its computation and communication for the simulated clock.
"""
