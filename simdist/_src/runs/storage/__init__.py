"""Reading and writing run folders."""
