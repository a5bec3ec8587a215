"""``simdist measure``: a scenario as a real ``torch.distributed`` job, beside its prediction.

Start at ``runner.py``. It simulates the methods (``methods.py``) and starts the ranks (``ranks.py``), which time the
links (``links.py``), the computation (``compute_clock.py``) and the job (``trainer.py``), each on its own.
``host_time.py`` prices the CPU time that the links do not cover.
"""
