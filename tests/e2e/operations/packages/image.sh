# Builds the container image and runs it like a container engine: with its user and a read-only root file system.
# The packages of this machine are the base image, so the test needs no registry.
program=$1 repository=$2 module=$3
ip link set lo up
mkdir memory && mount -t tmpfs tmpfs memory && cd memory
mkdir base base/tmp context
for name in bin lib lib64 sbin; do ln -s "usr/$name" "base/$name"; done
cp "$program" context/keystead

buildah() { command buildah --root "$PWD/store" --runroot "$PWD/run" --storage-driver vfs "$@"; }
printf 'FROM scratch\nCOPY . /\n' >Dockerfile
buildah build -q --isolation chroot -t debian -f Dockerfile base
buildah build -q --isolation chroot --format docker -t keystead -f "$repository/deploy_ha/Dockerfile" \
    -v /usr:/usr:ro -v /etc/ssl:/etc/ssl:ro -v /var/lib/dpkg:/var/lib/dpkg:ro \
    --build-arg BUILDER=localhost/debian --build-arg KEYSTEAD_COMMIT= --build-arg KEYSTEAD_BUILD_DATE= context
container=$(buildah from keystead)
if [ -n "$module" ]; then
    # Adds the PKCS#11 module of an HSM and the libraries that the image does not contain.
    buildah copy -q "$container" "$module" /usr/lib/module.so
    buildah copy -q "$container" "$(ldd "$module" | awk '/libcrypto/ { print $3 }')" /usr/lib/
fi
root=$(buildah mount "$container")

# Mounts what a container engine mounts. The data volume has the owner and mode of the image's directory.
mkdir -p "$root/proc" "$root/dev" "$root/etc/keystead"
mount --bind "$root" "$root"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
[ "$(stat -c '%u:%g %a' "$root/var/lib/keystead")" = "100:1000 700" ]
[ "$(stat -c '%u:%g %a' "$root/vault/audit")" = "100:1000 700" ]
chroot --userspec=100:1000 "$root" /usr/bin/vault version | grep '^Vault v'
mount -t tmpfs -o uid=100,gid=1000,mode=700 tmpfs "$root/var/lib/keystead"
mount -t tmpfs tmpfs "$root/tmp"
cat >"$root/etc/keystead/config.hcl" <<EOF
storage "raft" {
  path = "/var/lib/keystead"
}
listener "tcp" {
  address     = "0.0.0.0:8200"
  tls_disable = true
}
api_addr     = "http://127.0.0.1:8200"
cluster_addr = "https://127.0.0.1:8201"
EOF
mount -o remount,ro,bind "$root"

keystead() {
    env -i PATH=/usr/bin:/usr/sbin HOME=/tmp VAULT_ADDR=http://127.0.0.1:8200 SOFTHSM2_CONF=/tmp/softhsm2.conf \
        chroot --userspec=100:1000 --groups= "$root" keystead "$@"
}
keystead server -config=/etc/keystead &
healthy() { keystead read -tls-skip-verify sys/livez; } # the HEALTHCHECK
for _ in $(seq 300); do if healthy; then break; fi; sleep 0.1; done
healthy
key=$(keystead operator init -key-shares=1 -key-threshold=1 | sed -n 's/^Unseal Key 1: //p')
healthy
keystead operator unseal "$key"
kill "$(pgrep -x keystead)"
wait %1

if [ -n "$module" ]; then
    mkdir -m 777 "$root/tmp/tokens"
    for at in "$root" ""; do
        printf 'directories.tokendir = %s/tmp/tokens\nobjectstore.backend = file\n' "$at" >"$root/tmp/softhsm2.conf"
        [ -z "$at" ] || SOFTHSM2_CONF="$root/tmp/softhsm2.conf" \
            softhsm2-util --init-token --free --label hsm --pin 1234 --so-pin 87654321
    done
    chown -R 100:1000 "$root/tmp/tokens"
    cat "$root/etc/keystead/config.hcl" - >"$root/tmp/hsm.hcl" <<EOF
seal "pkcs11" {
  lib         = "/usr/lib/module.so"
  token_label = "hsm"
  pin         = "1234"
}
EOF
    keystead hsm init -config=/tmp/hsm.hcl | grep 'Created the key'
fi
