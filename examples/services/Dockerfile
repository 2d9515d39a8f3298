# An image of the command: docker build -f examples/services/Dockerfile -t macula:0.5.0 .
# The node's folder is a volume: docker run -v macula:/var/lib/macula -p 7400:7400/udp macula:0.5.0
# A folder of the host in its place has to belong to the user of the image: chown 65532:65532 FOLDER
#
# No test builds or runs this image. tests/tests/tidy/packaging.rs checks this file and .dockerignore as texts.
FROM rust:1.100-trixie AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --bin macula && mkdir /empty

FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /source/target/release/macula /usr/local/bin/macula
# A new volume gets the owner of this folder. Without the folder, it belongs to root.
COPY --from=build --chown=65532:65532 /empty /var/lib/macula
USER 65532:65532
ENV MACULA_HOME=/var/lib/macula MACULA_TRANSPORT__LISTEN=0.0.0.0:7400
VOLUME /var/lib/macula
EXPOSE 7400/udp
ENTRYPOINT ["macula"]
CMD ["run"]
