"""The generator of the reference pages. Its imports are relative, because a wheel has it in ``simdist/docs/``."""
