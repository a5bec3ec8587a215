"""The stacked engine, which vectorizes a cohort of workers along leading tensor dimensions."""
