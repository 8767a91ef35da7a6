//! `migrate vault` for the engine database.

use serde_json::json;

use super::{Vault, assert_to_do, delete, migrate, read, reason, write};
use crate::{
    common::one_node,
    databases::server::{Database, Kind},
};

const ROLE: &str = "db/static-roles/legacy";
const CREDENTIALS: &str = "db/static-creds/legacy";

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault and PostgreSQL"]
async fn vault_owns_the_passwords_until_the_takeover() {
    let Some(database) = Database::start(Kind::Postgres).await else { return };
    let (vault, cluster) = (Vault::start().await, one_node().ready().await.unwrap());
    let target = cluster.at(0).client();
    database.sql("CREATE ROLE legacy LOGIN");
    let policy = "length = 24\nrule \"charset\" { charset = \"abcdef\" }";
    let create = "CREATE ROLE \"{{name}}\" LOGIN PASSWORD '{{password}}' IN ROLE legacy, pg_monitor";
    let unverified = |plugin: &str, url: &str| json!({ "plugin_name": format!("{plugin}-database-plugin"), "connection_url": url, "verify_connection": false });
    for (path, body) in [
        ("sys/mounts/db", json!({ "type": "database" })),
        ("sys/policies/password/letters", json!({ "policy": policy })),
        ("db/config/pg", database.config()),
        ("db/config/pg", json!({ "password_policy": "letters", "max_open_connections": "2" })),
        (
            "db/config/pg",
            json!({ "max_connection_lifetime": "5m", "root_rotation_statements": "SELECT 1, 2" }),
        ),
        ("db/config/my", unverified("mysql", "a:hunter2@tcp(127.0.0.1:1)/")),
        ("db/config/ms", unverified("mssql", "sqlserver://127.0.0.1:1")),
        ("db/roles/app", json!({ "db_name": "pg", "creation_statements": create, "max_ttl": "9h" })),
        (ROLE, json!({ "db_name": "pg", "username": "legacy", "rotation_period": "1h" })),
    ] {
        vault.write(path, body).await;
    }
    let run =
        async || migrate(&vault, &cluster, "root", &["-path=db/", "-path=sys/policies/password/"]).await;
    let to_do = [
        ("db/config/ms", "not supported yet"),
        ("db/config/my", "write a connection_url with {{username}}:{{password}}"),
        (ROLE, "have moved, write username and"),
        ("db/config/pg", "cannot be read"),
    ];
    let (_, plan) = migrate(&vault, &cluster, "root", &["-path=db/", "-dry-run"]).await;
    assert!(reason(&plan, "db/config/ms").contains("not supported yet"), "{plan:#}");
    assert_to_do(&run().await, &to_do);

    write(&target, "db/config/pg", json!({ "password": "postgres", "verify_connection": true })).await;
    vault.write("db/rotate-role/legacy", json!({})).await;
    assert_to_do(&run().await, &to_do[..3]);
    let log_in = async |client, path| {
        let credentials = read(client, path).await;
        let [user, password] = ["username", "password"].map(|name| credentials[name].as_str().unwrap());
        assert_eq!((password.len(), database.sql_as(user, password, "SELECT 1")), (24, Ok("1".into())));
    };
    log_in(&vault.client, CREDENTIALS).await;
    log_in(&target, CREDENTIALS).await;
    log_in(&target, "db/creds/app").await;

    write(&target, ROLE, json!({ "username": "legacy", "disable_automated_rotation": false })).await;
    write(&target, "db/rotate-role/legacy", json!({})).await;
    assert_to_do(&run().await, &[to_do[0], to_do[1], (ROLE, "both servers rotate")]);
    delete(&vault.client, ROLE).await;
    assert_to_do(&run().await, &to_do[..2]);
    log_in(&target, CREDENTIALS).await;
}
