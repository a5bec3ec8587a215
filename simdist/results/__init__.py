"""Run folders, and the comparisons, tables, figures and reports built from them."""
