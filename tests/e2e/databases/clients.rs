//! The commands of `docs/databases.md`, `keystead run`, Vault Agent and Terraform.

use std::{env, fs, time::Duration};

use keystead_chaos::{Cluster, Process, wait};
use rustix::process::Signal;

use super::server::{Database, Kind};
use crate::common::{guide, one_node, ready_cluster, vault_program};

const GUIDE: &str = include_str!("../../../docs/databases.md");
const TIMEOUT: Duration = Duration::from_secs(90);

/// Checks the commands in a part of the guide.
async fn follow(text: &str, cluster: &Cluster, databases: &[&Database]) {
    let (mut text, mut setup) = (text.to_owned(), "cp \"$VAULT_CACERT\" db-ca.pem\n".to_owned());
    for database in databases {
        let port = if database.kind == Kind::Postgres { 5432 } else { 3306 };
        text = text.replace(&format!("db.example.internal:{port}"), &database.address.to_string());
        setup += &format!("PATH={:?}:$PATH\n", database.programs());
    }
    guide::check(&guide::steps(&text), |script| guide::shell(cluster, &(setup + script))).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL and MariaDB"]
async fn commands_of_the_guide_work() {
    let cluster = one_node().ready().await.unwrap();
    let Some(postgres) = Database::start_with_tls(Kind::Postgres, &cluster).await else { return };
    let Some(mariadb) = Database::start_with_tls(Kind::MariaDb, &cluster).await else { return };
    follow(GUIDE, &cluster, &[&postgres, &mariadb]).await;

    // The rights of the guide are enough to close a session.
    for (database, role, sleep, sessions) in [
        (&postgres, "app", "SELECT pg_sleep(200)", "pg_stat_activity WHERE query"),
        (&mariadb, "blog", "SELECT sleep(200)", "information_schema.processlist WHERE info"),
    ] {
        let login = cluster.at(0).call("GET", &format!("database/creds/{role}"), None).await.unwrap().data();
        let [user, password] = ["username", "password"].map(|name| login[name].as_str().unwrap());
        let command = database.command(user, password, sleep);
        let session = Process::start("session", command, &cluster.directory().join(role)).unwrap();
        let query = format!("SELECT 1 FROM {sessions} = '{sleep}'");
        let is_open = || if database.sql(&query) == "1" { Ok(()) } else { Err(session.log()) };
        wait::until_now("the session is open", TIMEOUT, is_open).await.unwrap();
        guide::run(&cluster, "keystead lease revoke -sync -prefix database/creds").await;
        session.wait(TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL and HashiCorp Vault"]
async fn agent_and_run_renew_through_a_failover() {
    let cluster = ready_cluster().await;
    let Some(database) = Database::start_with_tls(Kind::Postgres, &cluster).await else { return };
    let (steps, rest) = GUIDE.split_once("```hcl").unwrap();
    follow(steps, &cluster, &[&database]).await;
    fs::write(cluster.directory().join("agent.hcl"), rest.split_once("```").unwrap().0).unwrap();
    let setup = "keystead write database/roles/app default_ttl=20s; cp secret-id secret-id-2";
    guide::run(&cluster, setup).await;

    let leader = cluster.leader().await.unwrap();
    let [first, second] = [leader, cluster.others(leader)[0]].map(|at| cluster.at(at).url());
    let agent =
        format!("unset VAULT_TOKEN; VAULT_ADDR={second} exec {:?} agent -config=agent.hcl", vault_program());
    let agent = guide::shell(&cluster, &agent);
    let login_in = async |file: &str| {
        let read = || fs::read_to_string(cluster.directory().join(file)).map_err(|_| agent.log());
        let line = wait::until_now(file, TIMEOUT, read).await.unwrap();
        let (user, password) = line.trim().trim_start_matches("*:*:shop:").split_once(':').unwrap();
        (user.to_owned(), password.to_owned())
    };
    let of_agent = login_in("pgpass").await;
    let run = format!(
        "exec keystead run -address={first},{second} -method=approle -role-id-file=role-id -secret-id-file=secret-id-2 \
         -secret=database/creds/app -- sh -c 'echo $username:$password >new; mv new login; exec sleep 200'"
    );
    let run = guide::shell(&cluster, &run);
    let of_run = login_in("login").await;

    cluster.at(leader).kill();
    // Only a renewal by the next leader moves an expiry beyond this time.
    let latest = database.sql("SELECT max(rolvaliduntil) FROM pg_roles WHERE rolname LIKE 'v-approle-%'");
    let query = format!("SELECT rolvaliduntil > '{latest}' FROM pg_roles WHERE rolname = session_user");
    for (user, password) in [&of_run, &of_agent] {
        let is_renewed = || match database.sql_as(user, password, &query) {
            Ok(answer) if answer == "t" => Ok(()),
            other => Err(format!("{other:?}\n{}\n{}", run.log(), agent.log())),
        };
        // Each look starts a session, which is too costly for frequent polling.
        let slowly = || async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            is_renewed()
        };
        wait::until("a renewal", TIMEOUT, slowly).await.unwrap();
    }
    run.signal(Signal::TERM).unwrap();
    assert_eq!((run.wait(TIMEOUT).await.unwrap().code(), run.log()), (Some(143), String::new()));
    assert_eq!(database.sql(&format!("SELECT count(*) FROM pg_roles WHERE rolname = '{}'", of_run.0)), "0");
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL, MariaDB, OpenTofu and the provider"]
async fn terraform_configures_the_engine_and_plans_no_change() {
    let cluster = one_node().ready().await.unwrap();
    let Some(postgres) = Database::start(Kind::Postgres).await else { return };
    let Some(mariadb) = Database::start(Kind::MariaDb).await else { return };
    postgres.sql("CREATE ROLE reports LOGIN; CREATE ROLE batch LOGIN");
    let cache = env::var("XDG_CACHE_HOME").unwrap_or_else(|_| env::var("HOME").unwrap() + "/.cache");
    let script = format!(
        "mkdir project; cd project; cp '{}/tests/terraform/databases/main.tf' .
        export TF_CLI_ARGS=-no-color TF_VAR_postgresql={} TF_VAR_mariadb={}
        tofu init -plugin-dir='{cache}/keystead-tests/terraform/plugins' >/dev/null
        for n in 1 2; do
            tofu apply -auto-approve -var=n=$n >/dev/null
            tofu plan -detailed-exitcode -var=n=$n
        done
        keystead read -field=username database/creds/app | grep ^tf-app-
        keystead read -field=username blog/creds/app
        tofu destroy -auto-approve >/dev/null",
        env!("CARGO_MANIFEST_DIR"),
        postgres.address,
        mariadb.address,
    );
    guide::run(&cluster, &script).await;
    assert_eq!(postgres.sql("SELECT count(*) FROM pg_roles WHERE rolname LIKE 'tf-%'"), "0");
    assert_eq!(mariadb.sql("SELECT count(*) FROM mysql.user WHERE user LIKE 'v-%'"), "0");
}
