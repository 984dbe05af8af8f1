# Build from the repository root: docker build -f deploy/Dockerfile -t raftalloc:0.14.0 .
FROM python:3.14-slim AS build
WORKDIR /src
COPY pyproject.toml README.md ./
COPY protos protos
COPY raftalloc raftalloc
COPY resource_manager resource_manager
# No compiler is needed: each dependency has a wheel or is pure Python.
RUN python -m venv /opt/raftalloc \
    && /opt/raftalloc/bin/pip install --no-cache-dir ".[kubernetes,llm,otel,postgres,redis]"

FROM python:3.14-slim
# The base image has no bytecode, and a read-only container would compile it for every probe and command.
RUN python -m compileall -q -x '/(site-packages|tests?)/' \
    "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
COPY --from=build /opt/raftalloc /opt/raftalloc
RUN groupadd --gid 10001 raftalloc \
    && useradd --uid 10001 --gid 10001 --no-create-home --shell /usr/sbin/nologin raftalloc \
    && install -d -o 10001 -g 10001 -m 0750 /var/lib/raftalloc
# The compiled fast path depends on the CPU, so it is cached on the data volume and not in the image.
ENV PATH=/opt/raftalloc/bin:$PATH \
    NUMBA_CACHE_DIR=/var/lib/raftalloc/.cache
USER 10001:10001
WORKDIR /var/lib/raftalloc
# gRPC, Raft, and HTTP for probes and metrics.
EXPOSE 7001 7101 7201
ENTRYPOINT ["raftallocd"]
CMD ["--help"]
