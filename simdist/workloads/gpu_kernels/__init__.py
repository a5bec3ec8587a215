"""The costs of Hugging Face models with the fused kernels of a GPU job, in place of the library's reference code.

``attention``, ``experts`` and ``scans`` hold stand-ins for the meta device, ``substitution`` installs them in a model,
and ``review`` warns about reference code that remains.
"""
