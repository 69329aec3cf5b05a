# docker build -f deploy/litellm/Dockerfile -t litellm-quotum:v1.115.1 .
#
# LiteLLM's image with quotum's Python package and a `quotum` command. The user and the entrypoint stay those of LiteLLM.
ARG LITELLM_IMAGE=ghcr.io/berriai/litellm:v1.115.1

# This stage's glibc (2.36) must not be newer than that of LiteLLM's image. The wheel fits Python 3.10 and later.
FROM rust:1.95-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev python3-venv && rm -rf /var/lib/apt/lists/*
RUN python3 -m venv /tools && /tools/bin/pip install --no-cache-dir 'maturin>=1.9,<2'
COPY . /src
ENV PATH=/tools/bin:$PATH
WORKDIR /src/bindings/python
RUN python3 /src/release/notices.py . .
RUN maturin build --locked --release --compatibility linux --out /wheels
RUN printf '#!/bin/sh\nexec python -m quotum "$@"\n' > /quotum && chmod 755 /quotum

FROM $LITELLM_IMAGE
# Unlike RUN, COPY can write there even if the image's user is not root.
COPY --from=build /quotum /usr/local/bin/quotum
# The image has neither pip nor uv. The wheel has no dependencies or scripts, so unpacking it installs it.
RUN --mount=type=bind,from=build,source=/wheels,target=/wheels \
    python -m zipfile --extract /wheels/quotum-*.whl "$(python -c 'import sysconfig; print(sysconfig.get_path("platlib"))')" \
    && python -c 'import quotum'
