#!/usr/bin/env bash
# Logs in to OpenSSH's server with certificates and one-time passwords. mod.rs runs it, as root.
#
# The server has no port: each client starts it as its proxy. Users and PAM rules exist only in a mount namespace.
[ "${1:-}" = inside ] || exec unshare --mount "$0" inside
set -euxo pipefail
unpacked=${XDG_CACHE_HOME:-$HOME/.cache}/keystead-tests/sshd
sshd=$(PATH=$unpacked/usr/sbin:/usr/sbin command -v sshd)
export HOME=$PWD
umask 077

printf '%s\n' root:*:0:0::/:/bin/sh sshd:*:990:990::/:/bin/false ana:*:991:991::/:/bin/sh bob:*:992:992::/:/bin/sh >passwd
chmod 644 passwd
mount --bind passwd /etc/passwd
mount -t tmpfs none /run
mount -t tmpfs none /etc/pam.d
mkdir /run/sshd
cat >/etc/pam.d/sshd <<END
auth requisite pam_exec.so quiet expose_authtok /bin/sh $PWD/verify
$(printf '%s required pam_permit.so\n' auth account session)
END
# What vault-ssh-helper does, without a token.
cat >verify <<END
export HOME=$PWD VAULT_ADDR=$VAULT_ADDR VAULT_CACERT=$VAULT_CACERT
[ "\$(tr -d '\0' | $KEYSTEAD write -field=username ssh/verify otp=-)" = "\$PAM_USER" ]
END
cat >sshd_config <<END
HostKey $PWD/host
HostCertificate $PWD/host-cert.pub
TrustedUserCAKeys $PWD/users.pub
KbdInteractiveAuthentication no
UsePAM yes
END
cat >config <<END
ProxyCommand env LD_LIBRARY_PATH=$unpacked/usr/lib/$(uname -m)-linux-gnu $sshd -i -e -f $PWD/sshd_config
UserKnownHostsFile $PWD/known_hosts
StrictHostKeyChecking yes
KexAlgorithms curve25519-sha256
END

write() { "$KEYSTEAD" write "$@"; }
new_key() { rm -f "$1" && ssh-keygen -q -N '' -f "$@"; }
new_ca() { "$KEYSTEAD" delete ssh/config/ca && write -field=public_key ssh/config/ca "$@" >users.pub; }
sign() { write -field=signed_key ssh/sign/user public_key=@user.pub "$@" >user-cert.pub; }
login() { ssh -n -F config -o BatchMode=yes -i user "${1:-ana@web.example.com}" whoami; }
prints() { [ "$("${@:2}")" = "$1" ]; }
fails() { ! "${@:2}" 2>errors && grep -F "$1" errors || { cat errors >&2 && false; }; }

"$KEYSTEAD" secrets enable ssh
"$KEYSTEAD" secrets enable -path=hosts ssh
new_key host -t ecdsa
new_key user -t ed25519
echo "@cert-authority * $(write -field=public_key hosts/config/ca key_type=ed25519)" >known_hosts
write hosts/roles/host key_type=ca allow_host_certificates=true allowed_domains=example.com allow_subdomains=true
write -field=signed_key hosts/sign/host cert_type=host public_key=@host.pub valid_principals=web.example.com >host-cert.pub
role=(ssh/roles/user key_type=ca allow_user_certificates=true allowed_users=ana default_user=ana)

# Each type of CA, generated and imported from each format.
write "${role[@]}" algorithm_signer=rsa-sha2-512
new_ca key_bits=2048
sign
prints ana login
write "${role[@]}" allowed_extensions='*'
for options in "rsa -b 2048" "rsa -b 2048 -m PEM" "ecdsa -b 521" "ecdsa -b 384 -m PEM" "ecdsa -m PKCS8" ed25519; do
    new_key ca -t $options
    new_ca private_key=@ca
    cp ca.pub users.pub
    sign
    prints ana login
done

fails 'not a listed principal' login bob@web.example.com
fails 'Host key verification failed' login ana@other.example.com
sign - <<<'{"critical_options": {"force-command": "echo forced"}}'
prints forced login
new_ca key_type=ec
fails 'Permission denied' login

# Keys that the vault generates.
rm user.pub
for options in key_bits=2048 key_type=ec key_type=ed25519; do
    write -format=json ssh/issue/user $options >issued
    jq -r .data.private_key issued >user
    jq -r .data.signed_key issued >user-cert.pub
    prints ana login
done

# Both command lines.
new_key own -t ed25519
write ssh/roles/otp key_type=otp default_user=ana cidr_list=127.0.0.0/8
as_web=(-F config -o HostKeyAlias=web.example.com)
with_ca=(ssh -mode=ca -role=user -private-key-path=own -public-key-path=own.pub)
for program in "$VAULT" "$KEYSTEAD"; do
    prints ana "$program" "${with_ca[@]}" -host-key-mount-point=hosts ana@127.0.0.1 "${as_web[@]}" whoami
    prints ana "$program" ssh -mode=otp -role=otp ana@127.0.0.1 "${as_web[@]}" whoami
done
write "${role[@]}"
prints ana "$KEYSTEAD" "${with_ca[@]}" -- "${as_web[@]}" -l ana web whoami
fails 'Host key verification failed' "$KEYSTEAD" "${with_ca[@]}" -host-key-mount-point=ssh ana@web "${as_web[@]}" true
fails 'bob is not a valid value' "$KEYSTEAD" "${with_ca[@]}" bob@web "${as_web[@]}" true

otp=$("$KEYSTEAD" ssh -no-exec -field=key ana@127.0.0.1)
prints ana sshpass -p "$otp" ssh -F config ana@web.example.com whoami
fails 'Permission denied' sshpass -p "$otp" ssh -F config ana@web.example.com whoami
