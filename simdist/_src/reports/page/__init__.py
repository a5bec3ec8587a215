"""The HTML report and its conclusion."""
