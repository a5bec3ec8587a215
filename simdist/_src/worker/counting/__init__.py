"""The FLOPs of PyTorch's operators, and the work of optimizers, compressors and codecs that is counted from them."""
