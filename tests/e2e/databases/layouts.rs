//! Layouts of roles from the documentation of Vault and from public setups. A login checks each revocation.

use std::process::Stdio;

use serde_json::json;

use super::{
    server::{Database, Kind},
    users::{Mount, assert_fails, until},
};
use crate::common::one_node;

#[derive(Default)]
struct Layout {
    /// Statements of the superuser before the creation, and before the revocation.
    setup: &'static str,
    meanwhile: &'static str,
    /// The statements of the role. `NEW` stands for the usual creation of the user, and `U` for its name.
    create: &'static str,
    revoke: &'static str,
    /// What the statements put before the name.
    prefix: &'static str,
    /// If the vault cannot find the user: the statements that work in place of `revoke`.
    repair: &'static str,
}

fn layout(create: &'static str, revoke: &'static str) -> Layout {
    Layout { create, revoke, ..Layout::default() }
}

async fn check(mount: &Mount<'_>, layout: &Layout) {
    let sql = |text: &str| {
        let new = mount.pick(
            "CREATE ROLE U LOGIN PASSWORD '{{password}}'",
            "CREATE USER U IDENTIFIED BY '{{password}}'",
        );
        let name =
            mount.pick(r#" "PREFIX{{name}}" "#, " 'PREFIX{{name}}'@'%' ").replace("PREFIX", layout.prefix);
        format!("{text} ").replace("NEW", new).replace(';', " ;").replace(" U ", &name).trim().to_owned()
    };
    let role = |revoke| json!({ "db_name": "main", "creation_statements": sql(layout.create), "revocation_statements": sql(revoke) });
    let case = layout.create;
    mount.db.sql(&format!("SELECT 1; {}", layout.setup));
    mount.write("db/reset/main", json!({})).await;
    mount.write("db/roles/r", role(layout.revoke)).await;
    let user = mount.user("r").await.expect(case);
    let name = format!("{}{}", layout.prefix, user.name);
    let logs_in = || mount.db.sql_as(&name, &user.password, "SELECT 1").is_ok();
    assert!(logs_in(), "{case}");
    if layout.repair.is_empty() {
        let sleep = mount.pick("SELECT pg_sleep(300)", "SELECT SLEEP(300)");
        until("the first session has ended", || mount.sessions(&name) == 0).await;
        let mut session =
            mount.db.command(&name, &user.password, sleep).stderr(Stdio::null()).spawn().unwrap();
        until("the session is open", || mount.sessions(&name) > 0).await;
        mount.db.sql(&format!("SELECT 1; {}", sql(layout.meanwhile).replace("{{name}}", &name)));
        mount.lease("revoke", &user).await.expect(case);
        until(case, || session.try_wait().unwrap().is_some()).await;
        assert!(!session.wait().unwrap().success(), "{case}");
    } else {
        assert_fails(mount.lease("revoke", &user).await, "failed to revoke");
        assert!(logs_in() && mount.leases("r").await == 1, "{case}");
        mount.write("db/roles/r", role(layout.repair)).await;
        mount.lease("revoke", &user).await.expect(case);
    }
    assert!(!logs_in() && mount.leases("r").await == 0, "{case}");
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL"]
async fn no_postgres_layout_keeps_its_access() {
    const WITH_GRANT: &str =
        "NEW; GRANT USAGE ON SCHEMA shop TO U; GRANT SELECT ON ALL TABLES IN SCHEMA shop TO U";
    const REVOKE_AND_DROP: &str = "REVOKE ALL ON ALL TABLES IN SCHEMA shop FROM U; REVOKE ALL ON SCHEMA shop FROM U; DROP ROLE IF EXISTS U";
    let Some(db) = Database::start(Kind::Postgres).await else { return };
    let cluster = one_node().ready().await.unwrap();
    let mount = Mount::new(cluster.at(0), &db).await;
    db.sql("CREATE ROLE ro NOINHERIT; CREATE ROLE owners IN ROLE keeper");
    for layout in [
        layout(WITH_GRANT, ""),
        layout(WITH_GRANT, REVOKE_AND_DROP),
        layout("NEW VALID UNTIL '{{expiration}}' INHERIT; GRANT ro TO U", ""),
        layout("NEW IN ROLE ro", "ALTER ROLE U NOLOGIN"),
        layout("NEW IN ROLE ro", "REVOKE ro FROM U"),
        layout("NEW; GRANT U TO keeper", "REASSIGN OWNED BY U TO keeper; DROP OWNED BY U; DROP ROLE U"),
        layout("NEW; ALTER DEFAULT PRIVILEGES IN SCHEMA shop GRANT SELECT ON TABLES TO U", ""),
        layout("DO $$ BEGIN NEW; END $$", ""),
        layout("NEW IN ROLE keeper; ALTER ROLE U SET ROLE keeper", ""),
        layout("NEW IN ROLE keeper; GRANT SELECT ON shop.items TO U", ""),
        layout("NEW IN ROLE owners; GRANT SELECT ON shop.items TO U", ""),
        Layout { prefix: "app_", repair: REVOKE_AND_DROP, ..layout(WITH_GRANT, "DROP ROLE U") },
        Layout { prefix: "app_", repair: "DROP ROLE U", ..layout(r#"CREATE ROLE "{{name}}"; NEW"#, "") },
        Layout { setup: "ALTER ROLE keeper NOINHERIT", ..layout(WITH_GRANT, "") },
        Layout {
            setup: "ALTER ROLE keeper INHERIT; GRANT pg_signal_backend TO keeper",
            meanwhile: "DROP ROLE U",
            ..layout("NEW", "DROP ROLE U")
        },
    ] {
        check(&mount, &layout).await;
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs MariaDB"]
async fn no_mariadb_layout_keeps_its_access() {
    const CALL: &str = "CALL shop.add_user('{{name}}', '{{password}}')";
    let Some(db) = Database::start(Kind::MariaDb).await else { return };
    let cluster = one_node().ready().await.unwrap();
    let mount = Mount::new(cluster.at(0), &db).await;
    db.sql(
        "CREATE PROCEDURE shop.add_user(n text, p text) \
         EXECUTE IMMEDIATE CONCAT('CREATE USER ', QUOTE(n), '@`127.%` IDENTIFIED BY ', QUOTE(p)); \
         GRANT EXECUTE ON shop.* TO keeper",
    );
    for layout in [
        layout("NEW; GRANT SELECT ON shop.* TO U", ""),
        layout("NEW; GRANT SELECT ON shop.* TO U", "REVOKE ALL PRIVILEGES, GRANT OPTION FROM U; DROP USER U"),
        layout("NEW; CREATE USER '{{name}}'@'127.0.0.1' IDENTIFIED BY '{{password}}'", "DROP USER U"),
        Layout { prefix: "app_", repair: "DROP USER U", ..layout("NEW", "") },
        Layout { repair: "DROP USER '{{name}}'@'127.%'", ..layout(CALL, "") },
        Layout { repair: "DROP USER '{{name}}'@'127.%'", ..layout(CALL, "DROP USER U") },
        Layout {
            setup: "GRANT SELECT ON mysql.user TO keeper",
            meanwhile: "REVOKE SELECT ON mysql.user FROM keeper",
            ..layout(CALL, "")
        },
    ] {
        check(&mount, &layout).await;
    }
    db.sql("REVOKE PROCESS ON *.* FROM keeper");
    let written = mount.call("POST", "db/config/main", Some(json!({}))).await.unwrap();
    assert!(written["warnings"].to_string().contains("lacks the right PROCESS"), "{written}");
}

#[tokio::test]
#[ignore = "tests/run --all: needs MariaDB"]
async fn mariadb_user_with_ed25519_is_rotated() {
    let Some(db) = Database::start(Kind::MariaDb).await else { return };
    let cluster = one_node().ready().await.unwrap();
    let mount = Mount::new(cluster.at(0), &db).await;
    db.sql("INSTALL SONAME 'auth_ed25519'; ALTER USER keeper IDENTIFIED VIA ed25519 USING PASSWORD('x')");
    let alter = "ALTER USER '{{name}}'@'%' IDENTIFIED VIA ed25519 USING PASSWORD('{{password}}')";
    mount.write("db/config/main", json!({ "password": "x", "root_rotation_statements": alter })).await;
    mount.write("db/rotate-root/main", json!({})).await;
    mount.user("app").await.unwrap();
    assert_fails(
        mount.call("POST", "db/config/main", Some(json!({ "password": "x" }))).await,
        "Access denied",
    );
}

#[tokio::test]
#[ignore = "tests/run --all: needs MariaDB"]
async fn mariadb_lease_stays_after_a_revocation_that_did_half_of_its_work() {
    let Some(db) = Database::start(Kind::MariaDb).await else { return };
    let cluster = one_node().ready().await.unwrap();
    let mount = Mount::new(cluster.at(0), &db).await;
    let role = |second: &str| {
        let revoke = ["DROP USER '{{name}}'@'127.%'", second];
        json!({ "then": "CREATE USER '{{name}}_ro' IDENTIFIED BY '{{password}}'", "revocation_statements": revoke })
    };
    mount.role("two", role("nonsense")).await;
    let user = mount.user("two").await.unwrap();
    for _ in 0..2 {
        assert_fails(mount.lease("revoke", &user).await, "nonsense");
    }
    mount.role("two", role("DROP USER '{{name}}_ro'")).await;
    mount.lease("revoke", &user).await.unwrap();
    assert_eq!(mount.users(), 0);

    // A session that the vault may not close does not protect its user, but keeps the lease.
    db.sql("REVOKE CONNECTION ADMIN ON *.* FROM keeper");
    mount.write("db/reset/main", json!({})).await;
    let user = mount.user("app").await.unwrap();
    let mut session =
        db.command(&user.name, &user.password, "SELECT SLEEP(300)").stderr(Stdio::null()).spawn().unwrap();
    until("the session is open", || mount.sessions(&user.name) > 0).await;
    assert_fails(mount.lease("revoke", &user).await, "needs CONNECTION ADMIN");
    assert_eq!((mount.users(), mount.leases("app").await), (0, 1));
    db.sql("GRANT CONNECTION ADMIN ON *.* TO keeper");
    mount.write("db/reset/main", json!({})).await;
    mount.lease("revoke", &user).await.unwrap();
    assert!(!session.wait().unwrap().success());
}
