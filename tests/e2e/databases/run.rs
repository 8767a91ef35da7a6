//! `keystead run` with leases. The cases share one cluster, and run at the same time.

use std::{fs, time::Duration};

use keystead_chaos::wait;

use super::server::{Database, Kind};
use crate::common::{guide, one_node};

const TIMEOUT: Duration = Duration::from_secs(120);

const SETUP: &str = r#"
keystead secrets enable -path=db database
keystead write db/config/pg @config.json
role() { keystead write db/roles/"$@" db_name=pg creation_statements='CREATE ROLE "{{name}}"'; }
role long; role short default_ttl=14s; role capped default_ttl=12s max_ttl=15s; role revoked default_ttl=30s
echo 'path "db/creds/*" { capabilities = ["read"] }' | keystead policy write app -
"#;

/// `token OPTIONS` switches to a token without the right to revoke. `$IDLE` waits for a signal.
const FUNCTIONS: &str = r#"
run() { role=$1; shift; keystead run -secret=db/creds/$role "$@"; echo "code $?"; }
token() { VAULT_TOKEN=$(keystead token create -policy=app -field=token "$@"); }
IDLE='for _ in $(seq 400); do sleep 0.3; done'
"#;

/// Each script with its output.
const CASES: [(&str, &str); 15] = [
    // A program that survived would keep the pipe open, and print.
    ("(run short -- sh -c 'kill -KILL $PPID; sleep 2; echo alive' | grep -c alive) 2>/dev/null", "0"),
    (
        "echo in | run long -- sh -c 'cat; echo $username $VAULT_TOKEN.; exit 42'",
        "in\nv-root-long-... .\ncode 42",
    ),
    ("run long -- ./missing", "Cannot start \"./missing\": ...code 127"),
    ("run long -secret=secret/missing -- echo started", "No value found at secret/data/missing\ncode 2"),
    ("run long -- sh -c \"trap 'echo got; kill \\$PPID' USR1; kill -USR1 \\$PPID; $IDLE\"", "got\ncode 143"),
    ("trap '' HUP; run long -- sh -c 'kill -HUP $$ $PPID; echo alive'", "alive\ncode 0"),
    ("token; run long -- true; keystead token lookup >/dev/null", "code 0"),
    (
        "token -use-limit=9; run long -- echo started",
        "Cannot renew a lease with a token that has limited uses...code 2",
    ),
    ("token -ttl=14s; run short -- sleep 15", "code 0"),
    (
        "run capped -- sh -c \"trap 'echo bye; exit' TERM; $IDLE\"",
        "Stopping \"sh\", because the lease of db/creds/capped ...\nbye\ncode 2",
    ),
    (
        "token -ttl=15s -renewable=false; run long -- sleep 100",
        "Stopping \"sleep\", because the token ends, and is not renewable. ...code 2",
    ),
    (
        "export T=$VAULT_TOKEN; run revoked -- sh -c \
         'VAULT_TOKEN=$T keystead lease revoke -prefix db/creds/revoked >/dev/null; exec sleep 100'",
        "Stopping \"sh\", because the lease of db/creds/revoked has ended or was revoked: lease ...code 2",
    ),
    (
        "token; export T=$VAULT_TOKEN; run short -- sh -c \
         'VAULT_TOKEN=$T keystead token revoke -self >/dev/null; exec sleep 100'",
        "Stopping \"sh\", because the token has ended or was revoked. ...code 2",
    ),
    (
        "run long -secret=db/creds/short -rename=username=U -rename=password=P -- printenv U username",
        "v-root-long-...\nv-root-short-...\ncode 0",
    ),
    // Ctrl-C in a terminal arrives once.
    (
        r#"(until [ -e ready ]; do sleep 0.2; done; printf '\3') | python3 -c 'import pty, sys; pty.spawn(sys.argv[1:])' \
           env --default-signal=INT keystead run -secret=db/creds/long -- python3 -c 'from signal import *
pthread_sigmask(SIG_BLOCK, [SIGINT]); open("ready", "w")
print("sender", sigwaitinfo([SIGINT]).si_pid, "then", sigtimedwait([SIGINT], 1))'"#,
        "...sender 0 then None",
    ),
];

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL"]
async fn a_user_lives_as_long_as_its_program() {
    let cluster = one_node().ready().await.unwrap();
    let Some(database) = Database::start(Kind::Postgres).await else { return };
    fs::write(cluster.directory().join("config.json"), database.config().to_string()).unwrap();
    guide::run(&cluster, SETUP).await;
    let shells = CASES.map(|(script, _)| guide::shell(&cluster, &format!("{FUNCTIONS}{script}")));
    for (shell, (script, expected)) in shells.iter().zip(CASES) {
        shell.wait(TIMEOUT).await.expect(script);
        let printed = shell.log();
        assert!(guide::matches(expected, &printed) && !printed.contains("WARNING"), "{script}\n{printed}");
    }
    let none_is_left = || match database.sql("SELECT rolname FROM pg_roles WHERE rolname LIKE 'v-%'") {
        users if users.is_empty() => Ok(()),
        users => Err(users),
    };
    wait::until_now("all users are dropped", TIMEOUT, none_is_left).await.unwrap();
}
