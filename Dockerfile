# The image of one Quorate node. It reads its settings from the environment (QUORATE_*) and stores its data in /data.
#   docker build --network=host -t quorate .
# The option --build-arg COMPILED=true selects the compiled build.

# The wheel is built in a stage of its own, so the final image has no C compiler.
FROM python:3.15-slim-bookworm AS wheel
ARG COMPILED=false
RUN if [ "$COMPILED" = true ]; then apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev; fi

WORKDIR /build
COPY . ./
# Git on Windows checks out a symbolic link as a text file that holds the link's target.
RUN cp --remove-destination docs/operations/runbooks.md cluster/dashboard/templates/runbooks.md \
 && install -D --mode=644 docker-compose.proxy.toml /etc/quorate/proxy.toml \
 && pip wheel --disable-pip-version-check --no-cache-dir --no-deps --wheel-dir /wheels --config-settings compiled="$COMPILED" .

FROM python:3.15-slim-bookworm

# The node runs as an unprivileged user who owns only the data directories. A named volume inherits this owner.
# The Compose files keep the data of each engine in /engines/ENGINE, which for the default engine leads to /data.
RUN useradd --system --uid 10001 --home-dir /data --shell /usr/sbin/nologin quorate \
 && mkdir /data /engines && ln -s /data /engines/raft && chown quorate:quorate /data /engines \
 && python -m venv /opt/quorate
ENV PATH=/opt/quorate/bin:$PATH PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1

# The dependencies have their own layer, which stays cached when only the source changes. They include the `etcd` extra, but
# etcd's API is off until QUORATE_SERVICES__ETCD__LISTEN is set.
WORKDIR /build
COPY pyproject.toml ./
RUN python -c "import tomllib; project = tomllib.load(open('pyproject.toml', 'rb'))['project']; \
print(*project['dependencies'], *project['optional-dependencies']['etcd'], sep='\n')" >requirements.txt \
 && pip install -r requirements.txt

COPY --from=wheel /wheels wheels
RUN pip install --no-deps wheels/*.whl && rm -rf /build/*
COPY --from=wheel /etc/quorate /etc/quorate

WORKDIR /data
USER quorate
VOLUME /data
ENV QUORATE_DATA=/data \
    QUORATE_CLIENT__LISTEN=0.0.0.0:7001 \
    QUORATE_PEER__LISTEN=0.0.0.0:7101 \
    QUORATE_HTTP__LISTEN=0.0.0.0:7201
EXPOSE 7001 7101 7201

# Ready means that a leader is known and all committed entries are applied. The check uses the shell, because starting Python every two
# seconds would take more CPU than an idle node, and on a busy machine longer than the timeout. The start period is long enough for a
# busy machine, because `quorate --compose` waits only for containers that are still starting.
HEALTHCHECK --interval=2s --timeout=3s --start-period=60s --retries=3 \
  CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/7201; printf 'GET /ready HTTP/1.0\\r\\n\\r\\n' >&3; grep -q '200 OK' <&3"]

# On SIGTERM the node transfers its leadership and flushes its log before it exits.
ENTRYPOINT ["quorate"]
CMD ["node"]
