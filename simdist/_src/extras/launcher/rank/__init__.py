"""The code that runs inside each rank's process, beside the script."""
