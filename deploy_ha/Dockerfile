# Image with the server, glibc, libstdc++ for PKCS#11 modules, and CA certificates. It has no shell.
# For scripts and Helm values that were written for Vault, it has the command `vault` and the directory /vault/audit.
#
#   docker build -t keystead -f deploy_ha/Dockerfile .
#
# If the build context has a program named `keystead`, the image gets this program, and nothing is compiled.

# Debian with Rust. A given program needs only Debian with ca-certificates.
ARG BUILDER=docker.io/library/rust:1-bookworm
FROM ${BUILDER} AS build
ARG KEYSTEAD_COMMIT
ARG KEYSTEAD_BUILD_DATE
WORKDIR /build
COPY . .
RUN [ -f keystead ] || { cargo build --locked --profile dist --bin keystead && cp target/dist/keystead .; }

# Scanners for vulnerable packages read status.d and os-release.
RUN set -e; mkdir -p /image/etc /image/usr/bin /image/var/lib/dpkg/status.d; \
    for package in libc6 libgcc-s1 libstdc++6 ca-certificates; do \
        dpkg -s "$package" >"/image/var/lib/dpkg/status.d/$package"; \
        dpkg -L "$package" | grep -E '^(/usr)?/lib.*\.so[.0-9]*$' | grep -v /gconv/ || true; \
        echo "/usr/share/doc/$package/copyright"; \
    done >/files; \
    echo /etc/ssl/certs/ca-certificates.crt >>/files; \
    tar -cPf /files.tar -T /files; \
    tar -xf /files.tar -C /image; \
    cp /usr/lib/os-release /image/etc/; \
    cp keystead /image/usr/bin/; \
    ln -s keystead /image/usr/bin/vault; \
    echo 'keystead:x:100:1000::/tmp:/usr/sbin/nologin' >/image/etc/passwd; \
    echo 'keystead:x:1000:' >/image/etc/group; \
    install -d -m 1777 /image/tmp; \
    install -d -m 700 -o 100 -g 1000 /image/var/lib/keystead /image/vault/audit

FROM scratch
COPY --from=build /image /
# The ids of Vault's image, because the owners of mounted files depend on them.
USER 100:1000
ENV PATH=/usr/bin HOME=/tmp
VOLUME /var/lib/keystead
EXPOSE 8200 8201
# A sealed node is healthy, too: a restart would not unseal it. VAULT_ADDR can name another address.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s \
    CMD ["keystead", "read", "-tls-skip-verify", "sys/livez"]
ENTRYPOINT ["keystead"]
CMD ["server", "-config=/etc/keystead"]
