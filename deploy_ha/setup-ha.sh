#!/bin/sh
# Sets up and operates one server of a Keystead cluster. DEPLOY_HA.md shows the steps in their order.
# Each command can be run again. No command destroys a key, and [OK] means that the result was checked.
set -eu
umask 077
cd "$(dirname "$0")"
keys='vault-init-keys.json'

usage() {
    cat <<'END'
Usage: ./setup-ha.sh COMMAND

Set up:
  init-dirs                Creates the directories
  gen-ca                   Creates a CA, on one server
  gen-cert                 Creates the certificate of this server
  prepare-config           Writes the configuration file of this server
  start [-force], stop     Starts or stops the server. With -force, it starts although a check fails.
  vault-init [-force]      Initializes the cluster, on one server. With -force, the others need not answer.
  vault-unseal             Unseals this server
  register-plugin          Does nothing: all engines are built in

Operate:
  status, raft-status      Show this server, or all members
  verify                   Checks that all servers are unsealed and have the same data
  backup                   Saves a snapshot, checks it, and deletes old ones
  schedule-backups [K=V]   Lets the cluster save and test a snapshot every day
  restore [-yes] FILE      Replaces all data with those of a snapshot
  drill [OPTIONS]          Runs `keystead operator drill`
  safe-to-stop             Checks whether this server can be stopped
  rotate-certs             Replaces the certificate of this server
  replace-node [OLD]       Sets up this server in place of a lost one. OLD is its id, if that differs.
  rebuild [-yes]           Deletes the data of this stopped server. The others send them again.
  recover [-yes]           Makes this stopped server a cluster of its own, if the others are lost for good
  upgrade RELEASE          Restarts this server with another release, when it is safe
  rollback                 Restarts this server with the release before the last upgrade
  keystead ARGS            Runs Keystead's command line

Relative paths start at the directory of this script.
END
}

ok() { printf '[OK] %s\n' "$*"; }
warn() { printf '[WARNING] %s\n' "$*" >&2; }
fail() {
    printf '[ERROR] %s\n' "$*" >&2
    exit 1
}

# Runs a command until it succeeds.
wait_for() { # WHAT SECONDS COMMAND
    deadline=$(($(date +%s) + $2))
    until "$3"; do
        if [ "$(date +%s)" -ge "$deadline" ]; then
            keystead status >&2 || true
            fail "$VAULT_NODE_ID $1 after $2 s. Its log may say why."
        fi
        sleep 0.5
    done
}

# Copies a file to FILE.old1, FILE.old2 and so on, unless it is missing or equal to its replacement.
keep_old() { # FILE REPLACEMENT
    if [ ! -f "$1" ] || cmp -s "$1" "$2"; then return; fi
    number=1
    while [ -e "$1.old$number" ]; do number=$((number + 1)); done
    cp "$1" "$1.old$number"
    echo "The previous $1 is now $1.old$number"
}

load_settings() {
    [ -f .env ] || fail "There are no settings yet. Run: cp .env.example .env"
    mode=${MODE:-}
    set -a
    # shellcheck disable=SC1091 # it is not in the repository
    . ./.env
    MODE=${mode:-$MODE} METRICS_ADDRESS=${METRICS_ADDRESS:-127.0.0.1:8210}
    export VAULT_ADDR="https://$VAULT_FQDN:8200" VAULT_CACERT="$PWD/tls/ca.pem"
    if [ -z "${VAULT_TOKEN:-}" ] && [ -z "$PGP_KEYS" ] && [ -f "$keys" ]; then
        VAULT_TOKEN=$(sed -n 's/.*"root_token": "\(.*\)".*/\1/p' "$keys")
    fi
    # The paths that the server sees. In a container, they are those of docker-compose.ha.yml.
    case $MODE in
        docker)
            CONFIG_FILE=/vault/config/vault.hcl TLS_DIR=/vault/tls DATA_DIR=/var/lib/keystead
            LOG_DIR=/vault/logs BACKUP_DIR=/vault/backups
            ;;
        systemd)
            CONFIG_FILE=/etc/keystead/config.hcl TLS_DIR=/etc/keystead/tls DATA_DIR=/var/lib/keystead
            LOG_DIR=$DATA_DIR/audit BACKUP_DIR=$DATA_DIR/backups
            ;;
        process)
            CONFIG_FILE=$PWD/config/vault.hcl TLS_DIR=$PWD/tls DATA_DIR=$PWD/data
            LOG_DIR=$PWD/logs BACKUP_DIR=$PWD/backups
            ;;
        *) fail "MODE is $MODE. Set it to docker, systemd or process." ;;
    esac
    set +a
}

save_releases() { # RELEASE RELEASE_BEFORE
    cp -p .env .env.new
    sed "s|^RELEASE=.*|RELEASE='$1'|; s|^RELEASE_BEFORE=.*|RELEASE_BEFORE='$2'|" .env >.env.new
    mv .env.new .env
}

compose() { docker compose -f docker-compose.ha.yml "$@"; }
image_id() { docker image inspect -f '{{.Id}}' "$1"; }
container() { docker container inspect -f "{{$1}}" "$VAULT_CONTAINER_NAME" 2>/dev/null; }

# Sets `program` to the program of RELEASE. An image is unpacked into .images/, because a command line in a container
# would see neither the files nor the terminal of this machine.
find_program() {
    program=$RELEASE loader=
    [ "$MODE" != systemd ] || program=keystead
    [ "$MODE" = docker ] || return 0
    image=$(image_id "$RELEASE" 2>/dev/null || { docker pull -q "$RELEASE" >&2 && image_id "$RELEASE"; }) ||
        fail "Docker does not run, or it has no image $RELEASE. See step 1 of DEPLOY_HA.md."
    unpacked=$PWD/.images/${image#*:}
    program=$unpacked/usr/bin/keystead
    if [ ! -d "$unpacked" ]; then
        mkdir -p "$unpacked.$$"
        source=$(docker create --network none "$image" version)
        docker export "$source" | tar -xo -C "$unpacked.$$"
        docker rm -v "$source" >/dev/null
        mv "$unpacked.$$" "$unpacked"
    fi
    # The libraries of this machine may be too old. The image has its own.
    "$program" version >/dev/null 2>&1 || loader=$(find "$unpacked" -type f -name 'ld-linux*' | head -n 1)
}

# Runs Keystead's command line against this server.
keystead() {
    if [ -n "$loader" ]; then "$loader" --library-path "${loader%/*}" "$program" "$@"; else command "$program" "$@"; fi
}

# Runs Keystead's command line with the files and the user of the server. In Docker, it reads all input.
keystead_offline() {
    case $MODE in
        docker) compose run --rm -T vault "$@" ;;
        systemd) runuser -u keystead -- keystead "$@" ;;
        process) command "$RELEASE" "$@" ;;
    esac
}

# Runs a command of the operator. The paths in config/vault.hcl are valid only where the server runs.
run_command() {
    runner=keystead
    [ "${1:-} ${2:-}" != "operator drill" ] || runner=run_drill
    for argument; do
        shift
        case $runner$argument in
            keystead-config=config/vault.hcl | keystead-config=./config/vault.hcl | \
                "keystead-config=$PWD/config/vault.hcl" | "keystead-config=$CONFIG_FILE")
                runner=keystead_offline argument=-config=$CONFIG_FILE
                ;;
        esac
        set -- "$@" "$argument"
    done
    $runner "$@"
}

# A drill starts its program again, which does not work through a loader.
run_drill() {
    if [ -n "$loader" ]; then
        warn "The libraries of this machine are too old. The drill runs in a container that sees only $PWD."
        docker run --rm -i --network host --user "$(id -u):$(id -g)" -v "$PWD:$PWD" -w "$PWD" \
            -e VAULT_ADDR -e VAULT_CACERT -e VAULT_TOKEN "$RELEASE" "$@"
    else
        keystead "$@"
    fi
}

install_file() { # FILE DESTINATION
    [ -f "$1" ] || return 0
    keep_old "$2" "$1"
    install -m 600 -o keystead -g keystead "$1" "$2"
}

# Gives the server access to its files. They belong to the owner of this directory, who can then copy files into tls/.
publish() {
    [ "$MODE" != process ] || return 0
    [ "$(id -u)" -eq 0 ] || fail "Run this command as root, because it sets the owners of files"
    chown -R "$(stat -c %u .)" config tls
    if [ "$MODE" = systemd ]; then
        install -d -m 700 -o keystead -g keystead "$TLS_DIR" "$LOG_DIR" "$BACKUP_DIR"
        for file in ca.pem cert.pem key.pem; do install_file tls/$file "$TLS_DIR/$file"; done
        install_file config/vault.hcl "$CONFIG_FILE"
        return
    fi
    # The container has user 100 and group 1000. Accounts of this machine with these ids cannot enter this directory.
    chmod 700 .
    chown "$(stat -c %u .):1000" config tls logs backups
    chmod 750 tls
    chmod 770 logs backups
    for file in config tls/ca.pem tls/cert.pem tls/key.pem; do
        [ ! -e $file ] || { chgrp -R 1000 $file && chmod -R u=rwX,g=rX,o= $file; }
    done
}

init_dirs() {
    mkdir -p config tls logs backups plugins
    publish
    [ "$MODE" = process ] || chown "$(stat -c %u .)" plugins
    ok "Created the directories"
}

register_plugin() {
    [ -z "$(ls plugins 2>/dev/null)" ] || warn "Keystead does not run the programs in plugins/."
    echo "All engines are built in. There is nothing to register."
}

gen_ca() {
    [ -f tls/ca.pem ] || keystead tls ca -out-dir=tls
    [ -f tls/ca-key.pem ] || fail "There is a CA already: tls/ca.pem. To create certificates, copy its ca-key.pem to tls/."
    keystead tls inspect tls/ca.pem >/dev/null || fail "tls/ca.pem is not a valid certificate"
    publish
    ok "The CA is in tls/ca.pem and tls/ca-key.pem"
}

create_cert() { # DIRECTORY
    [ -f tls/ca-key.pem ] || fail "Copy the CA to tls/: ca.pem and ca-key.pem. If there is none yet, gen-ca creates it."
    set -- -ca=tls/ca.pem -ca-key=tls/ca-key.pem -out="$1/cert.pem" -key-out="$1/key.pem"
    for name in "$VAULT_FQDN" localhost 127.0.0.1 $VAULT_SAN; do
        case $name in
            *:*) set -- "$@" -ip="$name" ;;
            *[!0-9.]*) set -- "$@" -dns="$name" ;;
            *) set -- "$@" -ip="$name" ;;
        esac
    done
    keystead tls cert "$@"
}

gen_cert() {
    [ -f tls/cert.pem ] || create_cert tls
    if [ ! -f tls/key.pem ] || ! keystead tls inspect tls/cert.pem | grep -qiF -e "$VAULT_FQDN" -e "*.${VAULT_FQDN#*.}" ||
        ! keystead tls inspect tls/cert.pem >/dev/null; then
        fail "tls/cert.pem has no tls/key.pem, has expired, or is not for $VAULT_FQDN. rotate-certs creates a new one."
    fi
    publish
    ok "The certificate of this server is in tls/cert.pem"
}

serves_cert() {
    served=$(openssl s_client -connect "$VAULT_FQDN:8200" </dev/null 2>/dev/null | openssl x509 2>/dev/null) &&
        [ "$served" = "$(openssl x509 -in tls/cert.pem)" ] && answers
}

rotate_certs() {
    command -v openssl >/dev/null || fail "Install openssl. It checks that the server uses the new certificate."
    new=$(mktemp -d tls/new.XXXXXX)
    trap 'rm -rf "$new"' EXIT
    create_cert "$new" >/dev/null
    openssl verify -CAfile tls/ca.pem "$new/cert.pem" >/dev/null || fail "tls/ca-key.pem is not the key of tls/ca.pem"
    for file in key.pem cert.pem; do keep_old tls/$file "$new/$file"; done
    # A copy keeps the owner of the old file.
    cp "$new/key.pem" "$new/cert.pem" tls/
    publish
    if runs; then
        wait_for "does not use the new certificate" 60 serves_cert
        ok "The server uses the new certificate"
    else
        ok "The new certificate is in tls/cert.pem. The server does not run."
    fi
}

# Replaces ${NAME} by the variable NAME.
expand() {
    awk '{
        while (match($0, /\$\{[A-Z0-9_]+\}/)) {
            name = substr($0, RSTART + 2, RLENGTH - 3)
            if (ENVIRON[name] == "") { print "[ERROR] Set " name " in .env." >"/dev/stderr"; exit 1 }
            $0 = substr($0, 1, RSTART - 1) ENVIRON[name] substr($0, RSTART + RLENGTH)
        }
        print
    }' "$@"
}

prepare_config() {
    [ -f "vault-$SEAL-ha.hcl" ] || fail "SEAL is $SEAL. Set it to shamir, pkcs11 or awskms."
    set -- vault-shamir-ha.hcl
    [ "$SEAL" = shamir ] || set -- "$@" "vault-$SEAL-ha.hcl"
    [ -z "${KES_ADDRESS:-}" ] || set -- "$@" listener-kes.hcl
    expand "$@" >config/vault.hcl.new
    keep_old config/vault.hcl config/vault.hcl.new
    mv config/vault.hcl.new config/vault.hcl
    publish
    [ "$SEAL" != pkcs11 ] || keystead_offline hsm init -config="$CONFIG_FILE" </dev/null
    ok "Wrote config/vault.hcl"
}

answers() { keystead status "$@" >/dev/null 2>&1 || [ $? -eq 2 ]; }
unsealed() { keystead status >/dev/null 2>&1; }
initialized() { keystead operator init -status "$@" >/dev/null 2>&1; }
# Prints a field of the JSON document on stdin.
field() { sed -n "s/^ *\"$1\": \"*\([^\",]*\).*/\1/p"; }

# Whether the server of this directory runs. An answer does not prove that, because VAULT_FQDN may name another server.
runs() {
    case $MODE in
        docker) [ "$(container .State.Status)" = running ] ;;
        systemd) systemctl is-active --quiet keystead ;;
        process) [ -f server.pid ] && grep -qs -- "-config=$CONFIG_FILE" "/proc/$(cat server.pid)/cmdline" ;;
    esac
}
is_stopped() { ! runs; }
is_up() { runs && answers; }
other_server() { fail "Another server answers at $VAULT_ADDR. Check MODE, VAULT_FQDN and VAULT_CONTAINER_NAME in .env."; }

diagnose() { # [-force]
    code=0
    report=$(keystead_offline operator diagnose -config="$CONFIG_FILE" </dev/null) || code=$?
    [ $code -eq 0 ] || printf '%s\n' "$report"
    # 2 means only warnings.
    if [ $code -eq 0 ] || [ $code -eq 2 ] || [ "$1" = -force ]; then return; fi
    [ -n "$report" ] || [ "$MODE" != docker ] ||
        fail "Docker cannot start the container. If it cannot set an rlimit, set MEMLOCK=8388608 in .env."
    fail "Correct the failures, and run this command again"
}

start_server() { # [-force]
    if ! runs; then
        [ -f config/vault.hcl ] || fail "There is no configuration yet. Run: ./setup-ha.sh prepare-config"
        if answers; then other_server; fi
        diagnose "${1:-}"
        case $MODE in
            docker) compose up -d </dev/null ;;
            systemd) systemctl enable --now keystead ;;
            process)
                (
                    unset VAULT_TOKEN
                    exec nohup "$RELEASE" server -config="$CONFIG_FILE" </dev/null >>logs/server.log 2>&1
                ) &
                echo $! >server.pid
                ;;
        esac
    fi
    wait_for "does not answer" 60 is_up
    ok "$VAULT_NODE_ID runs"
}

# Gives the image of the container a name of its own, and prints it. Its other names may pass to newer images.
# Prints nothing if there is no container, or if it has the image RELEASE.
pin_old_image() {
    old=$(container .Image) || return 0
    [ "$old" != "$(image_id "$RELEASE")" ] || return 0
    pinned=keystead-rollback:$(printf %.12s "${old#*:}")
    docker tag "$old" "$pinned" && echo "$pinned"
}

# shellcheck disable=SC2119,SC2120 # the other commands never force a start
start() { # [-force]
    if [ "$MODE" = docker ] && ! runs; then
        before=$(pin_old_image)
        if [ -n "$before" ]; then
            warn "$RELEASE is another image than at the last start. rollback returns to the previous one."
            save_releases "$RELEASE" "$before"
        fi
    fi
    start_server "$@"
}

stop() {
    case $MODE in
        docker) compose stop </dev/null ;;
        systemd) systemctl stop keystead ;;
        process) if runs; then kill "$(cat server.pid)"; fi ;;
    esac
    wait_for "has not stopped" 60 is_stopped
    if answers; then other_server; fi
    ok "$VAULT_NODE_ID is stopped"
}

# Fails if a vault exists or may have existed. A new one would hide that its data are lost.
check_no_vault() { # [-force]
    for file in "$keys"* before-restore-*.snap backups/*.snap "$BACKUP_DIR"/*.snap; do
        [ ! -e "$file" ] || fail "$file belongs to an earlier vault. To get its data back, run" \
            "\`./setup-ha.sh restore FILE\` instead of vault-init. For a new, empty vault, move that file to a safe place."
    done
    for address in "$VAULT_NODE_1_ADDR" "$VAULT_NODE_2_ADDR" "$VAULT_NODE_3_ADDR"; do
        if initialized -address="$address"; then
            fail "$address has a vault. Unseal that server. Then run vault-unseal here, and this server joins it."
        fi
        [ "$1" = -force ] || answers -address="$address" ||
            fail "$address does not answer, and it may have a vault. Start it. If it has none, -force skips this check."
    done
}

vault_init() { # [-force]
    wait_for "does not answer" 60 is_up
    if initialized; then
        ok "The cluster is initialized already"
        return
    fi
    check_no_vault "${1:-}"
    kind=key
    [ "$SEAL" = shamir ] || kind=recovery
    set -- -$kind-shares="$KEY_SHARES" -$kind-threshold="$KEY_THRESHOLD"
    if [ -n "$PGP_KEYS" ]; then
        pgp=-pgp-keys
        [ "$SEAL" = shamir ] || pgp=-recovery-pgp-keys
        set -- "$@" "$pgp=$PGP_KEYS" -root-token-pgp-key="${PGP_KEYS%%,*}"
    fi
    if [ "${BREAK_GLASS_SHARES:-0}" != 0 ]; then
        [ -z "$PGP_KEYS" ] || [ -n "${BREAK_GLASS_PGP_KEYS:-}" ] || fail "With PGP_KEYS, set BREAK_GLASS_PGP_KEYS, too."
        set -- "$@" -break-glass-shares="$BREAK_GLASS_SHARES" -break-glass-threshold="${BREAK_GLASS_THRESHOLD:-0}"
        [ -z "${BREAK_GLASS_PGP_KEYS:-}" ] || set -- "$@" -break-glass-pgp-keys="$BREAK_GLASS_PGP_KEYS"
    elif [ "$SEAL" != shamir ]; then
        warn "There are no break-glass keys. If the key of the $SEAL seal is lost, the data and all backups are lost."
    fi
    # With -C, the shell does not open a file that exists.
    set -C
    exec 3>"$keys"
    set +C
    if ! keystead operator init -yes -format=json "$@" >&3; then
        [ -s "$keys" ] || rm "$keys"
        fail "The initialization failed"
    fi
    sync "$keys" .
    if ! grep -q root_token "$keys" || ! initialized; then fail "The initialization failed. See $keys."; fi
    ok "Vault cluster initialized! Keys saved to $keys"
    cat <<END
===========================================================
  CRITICAL: Securely store $keys NOW!
  It contains the $kind shares and the root token.
  Distribute the shares to different administrators.
  Delete this file after securely backing up the keys.
===========================================================
END
    # Redirected output may end in a log.
    if [ -t 1 ] && [ -z "$PGP_KEYS" ]; then echo "Root Token: $(field root_token <"$keys")"; fi
}

# Sets `entered` and `needed` to the numbers of unseal keys. Fails if the server needs no more keys.
needs_keys() {
    if state=$(keystead status -format=json 2>&1); then return 1; fi
    entered=$(echo "$state" | field progress) needed=$(echo "$state" | field t)
    [ "${needed:-0}" -gt 0 ] || needed=$KEY_THRESHOLD
    # A new server may have to wait before it can join the cluster. It then joins by itself.
    ! echo "$state" | tr -s ' \n' ' ' | grep -q 'has all keys'
}

# Sends unseal keys from stdin, one per line, up to an empty line. Fails if the server needs more keys.
send_keys() {
    while needs_keys; do
        key=
        [ ! -t 0 ] || printf 'Unseal Key %d of %d (will be hidden): ' $((${entered:-0} + 1)) "$needed" >&2
        read -r key || true
        [ ! -t 0 ] || echo >&2
        [ -n "$key" ] || return 1
        # After the last key, the progress is 0 again, also if the server is not unsealed yet.
        if [ "$(printf %s "$key" | keystead write -field=progress sys/unseal key=-)" = 0 ]; then return; fi
    done
}

leave_sealed() {
    echo "${entered:-0} of $needed keys entered. The next key holder runs ${next_command:-this command}." >&2
    exit 2
}

ask_for_keys() {
    if [ -t 0 ]; then
        trap 'stty echo' EXIT
        trap 'echo >&2; needs_keys || true; leave_sealed' INT
        stty -echo
    fi
    send_keys || leave_sealed
    if [ -t 0 ]; then
        stty echo
        trap - EXIT INT
    fi
}

saved_keys() {
    [ ! -f "$keys" ] || [ -n "$PGP_KEYS" ] || sed -n '/"unseal_keys_b64"/,/]/s/^ *"\([^"]*\)",*$/\1/p' "$keys"
}

vault_unseal() {
    wait_for "does not answer" 60 is_up
    # With another seal, the server unseals itself.
    [ "$SEAL" != shamir ] || saved_keys | send_keys || ask_for_keys
    wait_for "is still sealed" 60 unsealed
    ok "$VAULT_NODE_ID is unsealed"
}

raft_status() {
    members=$(keystead operator raft list-peers)
    count=$(($(printf '%s\n' "$members" | wc -l) - 2))
    printf 'Total nodes: %d\n\n%s\n' $count "$members"
}

verify() {
    raft_status
    [ $count -ge 3 ] || fail "The cluster has fewer than three members. The next failure stops it."
    cluster=$(keystead status -format=json | field cluster_id)
    for address in "$VAULT_NODE_1_ADDR" "$VAULT_NODE_2_ADDR" "$VAULT_NODE_3_ADDR"; do
        state=$(keystead status -format=json -address="$address") || fail "$address is sealed or does not answer"
        [ "$(echo "$state" | field cluster_id)" = "$cluster" ] || fail "$address belongs to another cluster"
    done
    keystead operator raft verify
    ok "All servers are unsealed and have the same data"
}

about() { keystead operator raft snapshot inspect -format=json "$1" </dev/null | field "$2"; } # SNAPSHOT FIELD
seconds() { date -d "${1:-@0}" +%s; }

backup() {
    case $BACKUP_RETENTION_DAYS in '' | 0* | *[!0-9]*) fail "Set BACKUP_RETENTION_DAYS in .env to 1 or more" ;; esac
    # Only a checked snapshot gets the name of a backup.
    new=$(mktemp backups/incomplete.XXXXXX)
    trap 'rm -f "$new"' EXIT
    rm "$new"
    keystead operator raft snapshot save "$new"
    keystead operator raft snapshot verify "$new"
    vault=$(about "$new" vault_id)
    restored=$(seconds "$(about "$new" restored)")
    while file=backups/vault-backup-$(date +%Y%m%d_%H%M%S).snap && [ -e "$file" ]; do sleep 1; done
    mv -n "$new" "$file"
    [ ! -e "$new" ] || fail "Another backup has just written $file"
    # The snapshots of another vault may be its only copies.
    find backups/ -maxdepth 1 -name 'vault-backup-*.snap' -mtime "+$BACKUP_RETENTION_DAYS" | while read -r old; do
        if [ -z "$vault" ] || [ "$(about "$old" vault_id)" != "$vault" ]; then
            warn "$old is not a snapshot of this vault, so it is not deleted."
        elif [ "$(seconds "$(about "$old" created)")" -ge "$restored" ] ||
            [ "$(seconds "$BACKUP_RETENTION_DAYS days ago")" -gt "$restored" ]; then
            # The age of a snapshot from before a restore counts from that restore.
            rm -v "$old"
        fi
    done
    ok "Saved $file"
}

has_field() { # NAME [FIELD=VALUE]...
    wanted=$1
    shift
    for given; do [ "${given%%=*}" != "$wanted" ] || return 0; done
    return 1
}

schedule_backups() { # [FIELD=VALUE]...
    schedule=sys/storage/raft/snapshot-auto/config/daily
    if ! has_field storage_type "$@"; then
        storage=$(keystead read -field=storage_type $schedule 2>/dev/null) || storage=local
        [ "$storage" = local ] || fail "The backups go to $storage. Name all its fields again. To store them only on" \
            "the leader, add: storage_type=local path_prefix=$BACKUP_DIR"
        set -- "$@" storage_type=local
        has_field path_prefix "$@" || set -- "$@" path_prefix="$BACKUP_DIR"
    fi
    # The command line turns a repeated field into a list.
    for default in interval=24h retain="$BACKUP_RETENTION_DAYS" test_restore=true; do
        has_field "${default%%=*}" "$@" || set -- "$@" "$default"
    done
    keystead write $schedule "$@"
}

restore() { # [OPTIONS] FILE
    file=
    for argument; do
        shift
        case $argument in
            -*) set -- "$@" "$argument" ;;
            *) [ -z "$file" ] || fail "Name only one snapshot"; file=$argument ;;
        esac
    done
    [ -f "$file" ] || fail "Name a snapshot: ./setup-ha.sh restore backups/FILE"
    # The command line asks only at a terminal.
    case " $* " in
        *' -yes '*) ;;
        *) [ -t 0 ] || fail "This replaces all data. Run it at a terminal, or add -yes. Nothing was changed." ;;
    esac
    keystead operator raft snapshot restore "$@" "$file"
    ok "The cluster accepted $file"
}

# Prints the columns Voter and Answers of a member, for example "true yes".
member() { keystead operator raft list-peers | awk -v id="$1" '$1 == id { print $4, $5 }'; }
is_voter() { [ "$(member "$VAULT_NODE_ID")" = "true yes" ]; }

replace_node() { # [OLD]
    init_dirs
    gen_cert
    prepare_config
    start
    vault_unseal
    keystead operator raft list-peers >/dev/null || fail "Set VAULT_TOKEN, and run this command again"
    wait_for "has no vote yet" 120 is_voter
    # A server with the id of the lost one has taken its place already.
    if [ "${1:-$VAULT_NODE_ID}" != "$VAULT_NODE_ID" ]; then
        case $(member "$1") in
            *yes) fail "$1 answers, so it is not lost. It was not removed." ;;
            *no,) keystead operator raft remove-peer -yes "$1" ;;
            *) warn "$1 is not a member." ;;
        esac
    fi
    raft_status
    if [ $count -lt 3 ] || echo "$members" | grep -q ' no, for '; then
        fail "$VAULT_NODE_ID has joined, but a member is missing or does not answer. To remove a lost one: replace-node ID"
    fi
    ok "$VAULT_NODE_ID is a member"
}

# As root, these commands would create files that the user of the server cannot read.
rebuild() { keystead_offline operator raft rebuild -config="$CONFIG_FILE" "$@"; }
recover() { keystead_offline operator raft recover -config="$CONFIG_FILE" "$@"; }

# Asks one server after the other, because this one may be sealed. Exit code 1 of all of them means that the cluster does
# not serve. Shows each reason once.
can_stop() {
    runs || return 0
    for address in "$VAULT_NODE_1_ADDR" "$VAULT_NODE_2_ADDR" "$VAULT_NODE_3_ADDR"; do
        code=0
        reason=$(keystead operator safe-to-stop -node="$VAULT_NODE_ID" -address="$address" 2>&1) || code=$?
        case $reason in *'Code: 403'*) fail "Set VAULT_TOKEN to a token that may read sys/ha/safe-to-stop" ;; esac
        [ "$code" -eq 1 ] || break
    done
    without_numbers=$(printf %s "$reason" | tr -d 0-9)
    [ "$without_numbers" = "${shown:-}" ] || printf '%s\n' "$reason"
    shown=$without_numbers
    [ "$code" -le 1 ]
}

change_release() { # NEW [-back]
    before=$RELEASE
    RELEASE=$1
    find_program
    if [ "$MODE" = systemd ]; then dpkg-deb --show "$1"; else keystead version; fi | grep -i keystead ||
        fail "$1 is no release of Keystead"
    if [ -n "${2:-}" ]; then
        before=
    elif [ "$MODE" = docker ] && container .Id >/dev/null; then
        before=$(pin_old_image)
        before=${before:-$RELEASE_BEFORE}
    elif [ "$before" = "$1" ]; then
        before=$RELEASE_BEFORE
        warn "$1 is the name of the present release. rollback returns to: ${before:-no release}"
    fi
    wait_for "must not be stopped, even" 600 can_stop
    save_releases "$1" "$before"
    [ "$MODE" != systemd ] || dpkg --force-confold --install "$1" </dev/null
    stop
    start_server
    if [ "$MODE" = docker ]; then
        [ "$(container .Image)" = "$image" ] || fail "The container does not have the image $1"
        find .images -mindepth 1 -maxdepth 1 ! -name "${image#*:}" -exec rm -rf {} +
    fi
    # A second upgrade would restart the server, which then forgets the keys entered so far.
    next_command='./setup-ha.sh vault-unseal'
    vault_unseal
    ok "$VAULT_NODE_ID runs $1"
}

upgrade() {
    [ -n "${1:-}" ] || fail "Name the new release: an image, a Debian package, or a program"
    change_release "$1"
}

rollback() {
    [ -n "$RELEASE_BEFORE" ] || fail "There is no release to return to. To run another release, use: upgrade RELEASE"
    change_release "$RELEASE_BEFORE" -back
}

command=${1:-help}
[ $# -eq 0 ] || shift
case $command in
    help | -h | --help) usage ;;
    register-plugin) register_plugin ;;
    init-dirs | prepare-config | rebuild | recover | upgrade | rollback)
        load_settings
        "$(echo "$command" | tr - _)" "$@"
        ;;
    gen-ca | gen-cert | start | stop | vault-init | vault-unseal | raft-status | verify | backup | schedule-backups | \
        restore | rotate-certs | replace-node)
        load_settings
        find_program
        "$(echo "$command" | tr - _)" "$@"
        ;;
    keystead | status | safe-to-stop | drill)
        load_settings
        find_program
        case $command in
            status) set -- status "$@" ;;
            safe-to-stop | drill) set -- operator "$command" "$@" ;;
        esac
        run_command "$@"
        ;;
    *)
        usage >&2
        fail "Unknown command: $command"
        ;;
esac
