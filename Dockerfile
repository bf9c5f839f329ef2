# The image that Kubernetes jobs run; see docs/how-to/kubernetes.md.
# torch's wheels include the libraries of CUDA or ROCm, and the node provides the driver.
# torch 2.14 and earlier need PYTHON=3.14.
ARG PYTHON=3.15
FROM python:${PYTHON}-slim-bookworm

# Triton and DeepSpeed compile extensions on first use.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ \
    && rm -rf /var/lib/apt/lists/*

ENV PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore DS_BUILD_OPS=0 NVIDIA_DRIVER_CAPABILITIES=compute,utility

# torch is the largest layer, so it comes before the source.
ARG TORCH=torch==2.16.0
# Empty for PyPI's build of torch, or a backend of uv such as rocm7.2 or cu126.
ARG TORCH_BACKEND=
COPY constraints.txt /tmp/constraints.txt
RUN pip install 'uv>=0.14' \
    && uv pip install --system --no-cache --compile-bytecode --constraint /tmp/constraints.txt \
        ${TORCH_BACKEND:+--torch-backend "$TORCH_BACKEND"} "$TORCH"

ARG EXTRAS=s3,gcs,azure,hybrid,tiktoken
COPY . /tmp/source
RUN pip install --constraint /tmp/constraints.txt "$TORCH" "/tmp/source[$EXTRAS]" \
    && rm -rf /tmp/source

RUN useradd --create-home --uid 1000 --user-group trainer \
    && install --directory --owner trainer /workspace
USER 1000:1000
WORKDIR /workspace
ENTRYPOINT ["moe-fragment"]
