# From the root of the repository: docker build -f adapters/server/packaging/Dockerfile -t quorate .
FROM rust:1.100-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends g++ make
COPY . /src
RUN cargo install --locked --profile dist --root /out --path /src/adapters/server/program && mkdir /out/data

# glibc and certificates, without a shell. Runs as a user without permissions.
FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /out/bin/quorate /usr/bin/quorate
COPY --from=build --chown=nonroot:nonroot /out/data /data
# A node starts only with QUORATE_TLS and a password, or with QUORATE_INSECURE=true.
ENV QUORATE_DATA=/data QUORATE_LISTEN=0.0.0.0:7411 QUORATE_PEER_LISTEN=0.0.0.0:7511
VOLUME /data
EXPOSE 7411 7511
STOPSIGNAL SIGTERM
ENTRYPOINT ["quorate"]
CMD ["serve"]
