# After dist/build:  docker build -t aikv -f dist/Dockerfile target/dist
# The base image's glibc must be at least as new as that of the system that built the package.
ARG BASE=debian:trixie-slim
FROM $BASE
COPY aikv_*.deb /tmp/
RUN useradd --system --uid 999 --user-group aikv \
    && apt-get update \
    && apt-get install -y --no-install-recommends systemd-standalone-sysusers curl redis-tools /tmp/aikv_*.deb \
    && rm -rf /var/lib/apt/lists /tmp/aikv_*.deb \
    && install -d -o aikv -g aikv /data /backups
USER 999
WORKDIR /data
VOLUME /data
# A config file, flag or AIKV_DIR overrides these defaults. Protected mode rejects remote clients until a password is set.
ENV AIKV_DEFAULT_DIR=/data AIKV_DEFAULT_BIND=0.0.0.0
EXPOSE 6379
# Any reply counts, including NOAUTH and LOADING. A TLS-only server may require a client certificate, so it only has to
# accept a connection. Replace this check if a config file or flag changes the ports.
HEALTHCHECK --interval=10s --timeout=8s --start-period=5m CMD \
    if [ "${AIKV_PORT:-0}" = 0 ] && [ "${AIKV_TLS_PORT:-0}" != 0 ]; then bash -c ': </dev/tcp/127.0.0.1/$AIKV_TLS_PORT'; \
    else redis-cli -p "${AIKV_PORT:-6379}" PING >/dev/null; fi || exit 1
ENTRYPOINT ["aikv"]
