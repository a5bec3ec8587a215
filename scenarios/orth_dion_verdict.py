"""Does orthonormalizing Dion's right factor help? One run of Orth-Dion (arXiv 2605.16341) with diagnostics.

    python scenarios/orth_dion_verdict.py
    python scenarios/orth_dion_verdict.py --set optimizer.right_factor=colnorm --set optimizer.lr=0.08 --set seed=1
    python scenarios/orth_dion_verdict.py --set optimizer.error_feedback=code --set optimizer.beta=0.05
    python scenarios/optimizers_study.py    # tunes each method and compares them over seeds

The update does not depend on the mesh (for Dion, with ``left_side: columns``), so one worker trains. Bytes for any mesh
follow from shapes (analysis/byte_crossovers.py). All variants share the data, schedule, weight decay 0.1, update scale
sqrt(m/n), and AdamW at 0.003 for embeddings, head and norms.
"""

import simdist
from simdist import DiagnosticsSettings, EngineSettings, Scenario
from simdist.optimizers import AdamW, OrthDion
from simdist.schedules import LearningRate
from simdist.workloads import ByteGPT


def scenario() -> Scenario:
    return Scenario(
        name="orth-dion-verdict",
        steps=200,
        # At this width, ranks 8, 16 and 32 are d/8, d/4 and d/2
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=16, validation_batches=8),
        # The paper's error feedback. `error_feedback=code` with beta 0.05 matches Dion's momentum of 0.95.
        optimizer=OrthDion(
            lr=0.16,
            weight_decay=0.1,
            scale="spectral",
            rank_fraction=0.25,
            right_factor="qr_pos",
            error_feedback="paper",
            beta=1.0,
            auxiliary=AdamW(lr=3e-3),
        ),
        lr_schedule=LearningRate(warmup=20, shape="cosine", final=0.0),
        # One thread fixes the summation order, which keeps the run bitwise reproducible.
        engine=EngineSettings(threads=1),
        diagnostics=DiagnosticsSettings(every=10),
    )


if __name__ == "__main__":
    simdist.main()
