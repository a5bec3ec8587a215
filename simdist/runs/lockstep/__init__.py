"""The driver for lockstep runs, whose workers all make the same requests."""
