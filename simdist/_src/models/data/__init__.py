"""Training data: text corpora, token files and user datasets."""
