# Installs the Debian package in a copy of this system, and runs the server there with systemd in a container.
package=$1 repository=$2
ip link set lo up
mkdir memory && mount -t tmpfs tmpfs memory && cd memory
mkdir upper work root
mount -t overlay -o "lowerdir=/,upperdir=$PWD/upper,workdir=$PWD/work" overlay root || exit 77
cp "$package" root/package.deb
cp -r "$repository/deploy_ha" root/deploy_ha
install() { chroot root dpkg -i /package.deb; }

install
[ "$(chroot root stat -c '%U:%G %a' /var/lib/keystead)" = "keystead:keystead 700" ]
[ "$(chroot root stat -c '%U:%G %a' /etc/keystead/config.hcl)" = "root:keystead 640" ]
[ ! -e root/etc/systemd/system/multi-user.target.wants/keystead.service ]
# 2: a warning, because TLS is off.
chroot --userspec=keystead:keystead root keystead operator diagnose -config=/etc/keystead/config.hcl || [ $? = 2 ]
echo '# changed' >>root/etc/keystead/config.hcl
install
grep '# changed' root/etc/keystead/config.hcl

mkdir -p root/etc/systemd/system/keystead.service.d
printf '[Service]\nWatchdogSec=3\nRestartSec=0\n' >root/etc/systemd/system/keystead.service.d/test.conf
cat >root/etc/systemd/system/check.service <<'EOF'
[Unit]
After=basic.target
Requires=basic.target
SuccessAction=exit
FailureAction=exit
[Service]
Type=oneshot
Environment=VAULT_ADDR=http://127.0.0.1:8200 HOME=/root
ExecStart=/bin/bash -eux /check.sh
StandardOutput=file:/check.log
StandardError=inherit
EOF
cat >root/check.sh <<'EOF'
shows() {
    for _ in $(seq 150); do
        if [ "$(systemctl show -P "$1" keystead)" = "$2" ]; then return; fi
        sleep 0.1
    done
    systemctl status keystead
    return 1
}
trap 'journalctl -u keystead' EXIT
systemctl start keystead
shows StatusText "not initialized"
key=$(keystead operator init -key-shares=1 -key-threshold=1 | sed -n 's/^Unseal Key 1: //p')
keystead operator unseal "$key"
shows StatusText active
systemctl reload keystead
systemctl is-active keystead
# A server that hangs is restarted.
kill -STOP "$(systemctl show -P MainPID keystead)"
shows NRestarts 1
shows StatusText sealed
systemctl stop keystead
[ "$(systemctl show -P Result keystead)" = success ]
if journalctl -u keystead | grep WARN; then exit 1; fi

# The same server, set up as DEPLOY_HA.md describes.
rm -r /var/lib/keystead/*
cd /deploy_ha
sed 's/^MODE=.*/MODE=systemd/; s/vault-1.example.com/localhost/' .env.example >.env
for command in init-dirs gen-ca gen-cert prepare-config start 'vault-init -force' vault-unseal; do ./setup-ha.sh $command; done
./setup-ha.sh keystead audit enable file file_path=audit.log
./setup-ha.sh backup
[ -s /var/lib/keystead/audit/audit.log ]
./setup-ha.sh stop
./setup-ha.sh upgrade /package.deb
shows StatusText active
journalctl -u keystead --priority=warning | grep 'This node is empty'
EOF
mount -t cgroup2 cgroup2 /sys/fs/cgroup || exit 77
mount -t tmpfs tmpfs /run
# systemd-nspawn forbids `mlock` by default.
systemd-nspawn --register=no --keep-unit --console=pipe --system-call-filter=@memlock \
    -D root -b systemd.unit=check.service || { cat root/check.log; exit 1; }

# Removing the package never deletes the data of the vault.
chroot root dpkg --purge keystead
[ -e root/var/lib/keystead/identity ]
