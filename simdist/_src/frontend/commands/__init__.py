"""The ``simdist`` command line: command declarations, their implementations and table output."""
