"""Only the ranks import the trainers, which may be missing, and change the environment."""

collect_ignore = ["ddp_trainers.py", "titan_trainer.py"]
