"""CSV, LaTeX and Markdown writers that escape user text."""
