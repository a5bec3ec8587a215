"""Stand-ins for the GPU kernels that a launched script calls, which have the cost of those kernels."""
