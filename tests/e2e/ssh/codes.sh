#!/usr/bin/env bash
# Compares the codes of the engine totp with those of oathtool. mod.rs runs it.
set -euxo pipefail
"$KEYSTEAD" secrets enable totp
for settings in "SHA1 6 30 20" "SHA256 8 60 32" "SHA512 8 45 256"; do
    read -r algorithm digits period size <<<"$settings"
    url=$("$KEYSTEAD" write -field=url totp/keys/own generate=true issuer='A & B' account_name=ana@example.com \
        algorithm="$algorithm" digits="$digits" period="$period" key_size="$size")
    code() { oathtool --totp="$algorithm" -d "$digits" -s "$period" -b "${url##*secret=}" "$@"; }
    [ "$("$KEYSTEAD" write -field=valid totp/code/own code="$(code)")" = true ]
    [ "$("$KEYSTEAD" write -field=valid totp/code/own code="$(code --now '10 minutes ago')")" = false ]
    "$KEYSTEAD" write totp/keys/copy url="$url"
    ours=$("$KEYSTEAD" read -field=code totp/code/copy)
    [[ $(code --now "$period seconds ago" --window 2) == *"$ours"* ]]
done
