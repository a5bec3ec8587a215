"""What builds on recorded runs: plans, studies, launched scripts, real jobs, and other papers' methods."""
