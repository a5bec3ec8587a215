"""The driver of ``simdist launch``, which simulates the time of what the ranks record and writes the run folder."""
