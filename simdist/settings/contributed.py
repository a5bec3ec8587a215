"""The names of the methods in :mod:`simdist.contrib`, which do not register themselves."""

#: The import path of each method, by the kind of its registry and its name. A file is imported when it is first used.
METHODS = {
    "optimizer": {
        "adamomentum": "simdist.contrib.adamomentum:AdaMomentum",
        "median_clip": "simdist.contrib.median_clip:MedianClip",
        "nag_gs": "simdist.contrib.nag_gs:NAGGS",
        "psps": "simdist.contrib.psps:PSPS",
        "sgd_sai": "simdist.contrib.sgd_sai:SGDSaI",
    },
    "schedule": {
        "diff2": "simdist.contrib.diff2:DIFF2",
        "fed_curriculum": "simdist.contrib.fed_curriculum:FedCurriculum",
        "fsgld": "simdist.contrib.fsgld:FSGLD",
        "proxskip": "simdist.contrib.proxskip:ProxSkip",
        "wafl": "simdist.contrib.wafl:WAFL",
    },
    "noise": {"dp_ftrl": "simdist.contrib.dp_ftrl:DPFTRLNoise"},
}
