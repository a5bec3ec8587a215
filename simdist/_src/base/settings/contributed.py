"""The names of the methods in :mod:`simdist._src.extras.catalog.contrib`, which do not register themselves."""

#: The import path of each method, by the kind of its registry and its name. A file is imported when it is first used.
METHODS = {
    "optimizer": {
        "adamomentum": "simdist._src.extras.catalog.contrib.adamomentum:AdaMomentum",
        "median_clip": "simdist._src.extras.catalog.contrib.median_clip:MedianClip",
        "nag_gs": "simdist._src.extras.catalog.contrib.nag_gs:NAGGS",
        "psps": "simdist._src.extras.catalog.contrib.psps:PSPS",
        "sgd_sai": "simdist._src.extras.catalog.contrib.sgd_sai:SGDSaI",
    },
    "schedule": {
        "diff2": "simdist._src.extras.catalog.contrib.diff2:DIFF2",
        "fed_curriculum": "simdist._src.extras.catalog.contrib.fed_curriculum:FedCurriculum",
        "fsgld": "simdist._src.extras.catalog.contrib.fsgld:FSGLD",
        "proxskip": "simdist._src.extras.catalog.contrib.proxskip:ProxSkip",
        "wafl": "simdist._src.extras.catalog.contrib.wafl:WAFL",
    },
    "noise": {"dp_ftrl": "simdist._src.extras.catalog.contrib.dp_ftrl:DPFTRLNoise"},
}
