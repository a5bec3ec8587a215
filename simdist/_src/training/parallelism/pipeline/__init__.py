"""Pipeline parallelism: splitting a model into stages, and the passes and messages of one stage."""
