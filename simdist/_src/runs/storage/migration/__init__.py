"""Conversion of what earlier releases stored to what this release stores. No other package knows those releases.

Only the readers of runs, checkpoints and measurements call it. It works in memory, and never rewrites a folder to read
it. :data:`simdist._src.runs.storage.migration.steps.STEPS` lists the changes by format version.

A resumed run keeps its settings. Its completed steps are retimed with the current timing model, so an asynchronous run
can continue with other losses. These older results need care:

- A run of checkpoint format 1 continues with the current batch order and validation windows. Before format 4, an
  ``async_server`` run restarts.
- Runs of 0.2.0 lack their Hugging Face configuration, so the model's ``config.json`` must stay unchanged until the run
  has been resumed once.
- A run from before 0.4.0 whose chat template prints the date needs the modification time of its ``environment.json``.
  To continue a sweep of that age, pass its folder to the command.
- A ``simdist.optim`` job from before 0.5.0 with three-dimensional parameters needs ``roles={"*experts*": "vector"}``
  and its former number of replicas.
- Before 0.10.0, NorMuon and Dion3 did not know transposed weights, as in GPT-2. Their distributed checkpoints must be
  converted with ``dcp_to_torch_save``.
- Before 0.11.0, a raw ``workload.format`` read the headers of TinyLlama's and LitData's chunks as tokens. Such a run
  opens and retimes, but cannot be resumed.
"""
