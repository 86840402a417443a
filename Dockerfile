# Image of a controller, an agent or a load balancer.
# It expects the binary at docker/holdfast; `make image` puts it there and builds the image.
#
# To compile inside Docker instead, which needs access to a crate registry:
#   FROM rust:1-bookworm AS build
#   COPY . /src
#   RUN cd /src && make build CARGO_TARGET_DIR=/target
# and below: COPY --from=build /target/dist/holdfast /usr/local/bin/
ARG BASE=debian:bookworm-slim
FROM ${BASE}

# The S3 client cannot start without CA certificates.
RUN [ -s /etc/ssl/certs/ca-certificates.crt ] \
 || { apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*; }

RUN groupadd --system --gid 10001 holdfast \
 && useradd --system --uid 10001 --gid holdfast --home-dir /data --no-create-home --shell /usr/sbin/nologin holdfast \
 && install -d -o holdfast -g holdfast -m 0750 /data /etc/holdfast

COPY docker/bootstrap.sh docker/credentials.sh docker/entrypoint.sh docker/healthcheck.sh docker/holdfast /usr/local/bin/
COPY docker/hello.toml /usr/local/share/holdfast/

USER holdfast
WORKDIR /data
VOLUME /data
# Client API, peer traffic, and HTTP for metrics, health checks and the console.
EXPOSE 2379 2380 2381
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s --retries=6 CMD ["healthcheck.sh"]
ENTRYPOINT ["entrypoint.sh"]
CMD ["serve"]
