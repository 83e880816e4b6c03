# After dist/build:  docker build -t aikv -f dist/Dockerfile target/dist
# The base must be at least as new as the system that has built the package.
ARG BASE=debian:trixie-slim
FROM $BASE
COPY aikv_*.deb /tmp/
RUN useradd --system --uid 999 --user-group aikv \
    && apt-get update \
    && apt-get install -y --no-install-recommends systemd-standalone-sysusers redis-tools /tmp/aikv_*.deb \
    && rm -rf /var/lib/apt/lists /tmp/aikv_*.deb \
    && install -d -o aikv -g aikv /data /backups
USER 999
WORKDIR /data
VOLUME /data
# Protected mode refuses other machines until there is a password.
ENV AIKV_DIR=/data AIKV_BIND=0.0.0.0
EXPOSE 6379
ENTRYPOINT ["aikv"]
