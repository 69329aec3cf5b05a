# docker build -f deploy/Dockerfile -t quotum:0.9.0 .
#
# A two-stage build. The final image has only libc, the binary and its licences, and no shell.
FROM rust:1.95-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev python3 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# Uses the same whole-program optimization as release/build.
ENV CARGO_PROFILE_RELEASE_LTO=true CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1
RUN cargo build --locked --release --package quotum --bin quotum
RUN python3 release/notices.py . /licenses
# Two names on the PATH: `quotum` for kubectl exec, and `ratelimit` to replace envoyproxy/ratelimit.
RUN mkdir /names && ln -s /quotum /names/quotum && ln -s /quotum /names/ratelimit

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /src/target/release/quotum /quotum
COPY --from=build /names/ /bin/
COPY --from=build /licenses/ /licenses/
USER 65532:65532
EXPOSE 4000/tcp 9090/tcp 7946/udp
ENTRYPOINT ["/quotum"]
