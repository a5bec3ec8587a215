"""The Python API: functions that train or load runs and return objects with pandas DataFrames."""
