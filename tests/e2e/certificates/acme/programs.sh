#!/usr/bin/env bash
# certbot, lego and Caddy get and renew certificates. mod.rs starts the cluster, and adds 10.9.0.0/24 to this machine.
set -euxo pipefail
tools=${XDG_CACHE_HOME:-$HOME/.cache}/keystead-tests
export PATH=$tools/certbot/bin:$PATH:/usr/sbin:$tools/acme/usr/bin:$tools/acme/usr/sbin HOME=$PWD
export LD_LIBRARY_PATH=$tools/acme/usr/lib/$HOSTTYPE-linux-gnu:$tools/acme/lib/$HOSTTYPE-linux-gnu
export REQUESTS_CA_BUNDLE=$VAULT_CACERT LEGO_CA_CERTIFICATES=$VAULT_CACERT
for program in certbot lego caddy dnsmasq; do
    command -v $program || { echo "$program is not installed (tests/run --all)"; exit 1; }
done

keystead() { "$KEYSTEAD" "$@"; }
serial() { openssl x509 -noout -serial -in "$1" | sed 's/.*=//; s/../&:/g; s/:$//'; }
verify() { openssl verify -CAfile root.pem -untrusted "$1" -purpose sslserver -verify_hostname "$2" "$1"; }
is_revoked() { [ "$(keystead read -field=revocation_time "pki/cert/$1")" -gt 0 ]; }
eventually() { for _ in $(seq 300); do "$@" && return; sleep 0.2; done; return 1; }

# Starts the DNS server again. As a hook of certbot, it adds a TXT record behind a CNAME.
cat >dns <<'END'
#!/bin/sh
[ ! -f dns.pid ] || kill "$(cat dns.pid)"
while ss -Hlntu 'sport = 53' | grep -q .; do sleep 0.05; done
dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/example.internal/ \
    --host-record=a.example.internal,b.example.internal,10.9.0.1 --host-record=caddy.example.internal,10.9.0.2 \
    --cname=_acme-challenge.w.example.internal,proofs.example.internal \
    --txt-record="proofs.example.internal,${CERTBOT_VALIDATION:-none}" >dns.log 2>&1 &
echo $! >dns.pid
END
chmod +x dns
./dns

keystead secrets enable -path=root -max-lease-ttl=87600h pki
keystead secrets enable pki
keystead write -field=certificate root/root/generate/internal common_name=Root key_type=ec ttl=87600h >root.pem
keystead write -field=csr pki/intermediate/generate/internal common_name=Servers key_type=ec |
    keystead write -field=certificate root/root/sign-intermediate csr=- ttl=8760h |
    keystead write pki/intermediate/set-signed certificate=-
keystead write pki/roles/web allowed_domains=example.internal allow_subdomains=true key_type=any
keystead write pki/roles/short allowed_domains=example.internal allow_subdomains=true key_type=any ttl=25s
keystead write pki/config/cluster path="$VAULT_ADDR/v1/pki"
keystead write pki/config/acme enabled=true default_directory_policy=role:web dns_resolver=127.0.0.1:53
directory=$VAULT_ADDR/v1/pki/acme/directory

# Caddy renews its short certificate while the other programs run.
cat >Caddyfile <<END
{
	admin off
	default_bind 10.9.0.2
	renew_interval 1s
	email ops@example.internal
	acme_ca $VAULT_ADDR/v1/pki/roles/short/acme/directory
	acme_ca_root $VAULT_CACERT
}
caddy.example.internal {
	respond hello
}
END
caddy run &
caddy=$!
served_serial() {
    openssl s_client -connect 10.9.0.2:443 -servername caddy.example.internal -verify_hostname caddy.example.internal \
        -CAfile root.pem -verify_return_error </dev/null >served.pem 2>/dev/null && serial served.pem
}
first_of_caddy=$(eventually served_serial)

certbot() { command certbot "$@" -n --server "$directory" --config-dir certbot --work-dir certbot --logs-dir certbot; }
file=certbot/live/a.example.internal/fullchain.pem
certbot certonly --agree-tos -m ops@example.internal --standalone --http-01-address 10.9.0.1 \
    -d a.example.internal,b.example.internal
verify $file b.example.internal
first=$(serial $file)
certbot revoke --cert-path $file --reason superseded --no-delete-after-revoke
is_revoked "$first"
# Only the renewal information tells certbot that this certificate is due.
certbot renew --no-random-sleep-on-renew
[ "$(serial $file)" != "$first" ]
verify $file a.example.internal
certbot certonly --manual --preferred-challenges dns --manual-auth-hook ./dns -d '*.w.example.internal'
verify certbot/live/w.example.internal/fullchain.pem any.w.example.internal

keystead write -f pki/acme/new-eab >binding
field() { awk -v name="$1" '$1 == name { print $2 }' binding; }
lego() { command lego --server "$directory" --accept-tos -m ops@example.internal -d a.example.internal "$@"; }
file=.lego/certificates/a.example.internal.crt
lego --eab --kid "$(field id)" --hmac "$(field key)" --tls --tls.port 10.9.0.1:443 run
verify $file a.example.internal
first=$(serial $file)
lego --http --http.port 10.9.0.1:80 renew --days 999 --no-random-sleep
second=$(serial $file)
[ "$second" != "$first" ]
verify $file a.example.internal
lego revoke
is_revoked "$second"

caddy_has_renewed() { now=$(served_serial) && [ "$now" != "$first_of_caddy" ]; }
eventually caddy_has_renewed
kill $caddy "$(cat dns.pid)"
