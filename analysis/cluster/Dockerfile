# simdist with its tested versions on Ray's own image. From the clone's root:
#
#   docker build --file analysis/cluster/Dockerfile .
#   docker build --file analysis/cluster/Dockerfile --build-arg DEVICE=gpu .
ARG DEVICE=cpu
FROM rayproject/ray:2.61.0-py314-${DEVICE}
ARG DEVICE
COPY --chown=ray:users . /simdist
# PyPI's torch is the CUDA build; the extra index has the much smaller CPU build.
RUN pip install --no-cache-dir --constraint /simdist/constraints.txt \
        $([ "$DEVICE" = gpu ] || echo --extra-index-url https://download.pytorch.org/whl/cpu) /simdist s3fs gcsfs
ENV OMP_NUM_THREADS=1
# Jobs start here, and simdist uploads this folder to every node.
WORKDIR /simdist/scenarios
