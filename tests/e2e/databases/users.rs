//! Users with a lease: their life, failed statements, and changes of their role or connection.

use std::{process::Stdio, time::Duration};

use futures_util::future::join_all;
use keystead_chaos::{Client, Node, wait};
use serde_json::{Value, json};

use super::server::{Database, Kind};
use crate::common::one_node;

pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A mount `db` with the connection `main` and the role `app`. The vault's user has the least rights.
pub struct Mount<'a> {
    pub client: Client,
    pub db: &'a Database,
}

#[derive(Debug)]
pub struct User {
    pub name: String,
    pub password: String,
    pub lease: String,
}

impl<'a> Mount<'a> {
    pub async fn new(node: &Node, db: &'a Database) -> Self {
        let mount = Self::through(node, db);
        db.sql("CREATE SCHEMA shop; CREATE TABLE shop.items AS SELECT 42 AS n");
        db.sql(mount.pick(
            "CREATE USER keeper CREATEROLE PASSWORD 'p@ss/w?rd'; \
             GRANT ALL ON SCHEMA shop TO keeper WITH GRANT OPTION; \
             GRANT SELECT ON shop.items TO keeper WITH GRANT OPTION",
            "GRANT CREATE USER, PROCESS, CONNECTION ADMIN ON *.* TO keeper IDENTIFIED BY 'p@ss/w?rd'; \
             GRANT SELECT ON shop.* TO keeper WITH GRANT OPTION",
        ));
        mount.write("sys/mounts/db", json!({ "type": "database" })).await;
        let mut config = db.config();
        (config["username"], config["password"]) = (json!("keeper"), json!("p@ss/w?rd"));
        mount.write("db/config/main", config).await;
        mount.role("app", json!({})).await;
        mount
    }

    pub fn through(node: &Node, db: &'a Database) -> Self {
        Self { client: node.client().with_timeout(TIMEOUT), db }
    }

    pub fn pick<T>(&self, postgres: T, mariadb: T) -> T {
        if self.db.kind == Kind::Postgres { postgres } else { mariadb }
    }

    pub async fn call(&self, method: &str, path: &str, body: Option<Value>) -> Result<Value, String> {
        let response =
            self.client.call(method, path, body.as_ref()).await.map_err(|error| error.to_string())?;
        if response.status < 300 { Ok(response.json()) } else { Err(response.errors()) }
    }

    pub async fn write(&self, path: &str, body: Value) {
        self.call("POST", path, Some(body)).await.unwrap();
    }

    /// Writes a role. The field `then` is a further creation statement.
    pub async fn role(&self, name: &str, mut fields: Value) {
        let create = self.pick(
            r#"CREATE USER "{{name}}" PASSWORD '{{password}}' VALID UNTIL '{{expiration}}';
               GRANT USAGE, CREATE ON SCHEMA shop TO "{{name}}"; GRANT SELECT ON shop.items TO "{{name}}";"#,
            "CREATE USER '{{name}}'@'127.%' IDENTIFIED BY '{{password}}'; GRANT SELECT ON shop.* TO '{{name}}'@'127.%';",
        );
        fields["creation_statements"] = json!([create, fields["then"].as_str().unwrap_or_default()]);
        fields["db_name"] = json!(fields["db_name"].as_str().unwrap_or("main"));
        self.write(&format!("db/roles/{name}"), fields).await;
    }

    pub async fn user(&self, role: &str) -> Result<User, String> {
        let body = self.call("GET", &format!("db/creds/{role}"), None).await?;
        let text = |pointer| body.pointer(pointer).unwrap().as_str().unwrap().to_owned();
        Ok(User { name: text("/data/username"), password: text("/data/password"), lease: text("/lease_id") })
    }

    pub async fn lease(&self, action: &str, user: &User) -> Result<Value, String> {
        self.call("POST", &format!("sys/leases/{action}"), Some(json!({ "lease_id": user.lease }))).await
    }

    pub async fn leases(&self, role: &str) -> usize {
        let list = self.call("LIST", &format!("sys/leases/lookup/db/creds/{role}"), None).await;
        list.map_or(0, |list| list["data"]["keys"].as_array().unwrap().len())
    }

    /// The number of users that the vault has created.
    pub fn users(&self) -> usize {
        let source = self.pick("pg_roles WHERE rolname", "mysql.user WHERE User");
        self.db.sql(&format!("SELECT count(*) FROM {source} LIKE 'v-%'")).parse().unwrap()
    }

    pub async fn wait_for_no_users(&self) {
        until("no user is left", || self.users() == 0).await;
    }

    fn read_as(&self, user: &User) -> Result<String, String> {
        self.db.sql_as(&user.name, &user.password, "SELECT n FROM shop.items")
    }

    pub fn sessions(&self, name: &str) -> usize {
        let source = self.pick("pg_stat_activity WHERE usename", "information_schema.PROCESSLIST WHERE USER");
        self.db.sql(&format!("SELECT count(*) FROM {source} = '{name}'")).parse().unwrap()
    }

    /// Revokes a user that has an open session, and checks that its access ends.
    async fn revoke_in_use(&self, user: &User) -> Result<Value, String> {
        // In PostgreSQL, the transaction blocks each change of the role.
        let sleep =
            self.pick("ALTER ROLE CURRENT_USER PASSWORD 'x'; SELECT pg_sleep(300)", "SELECT SLEEP(300)");
        let mut session =
            self.db.command(&user.name, &user.password, sleep).stderr(Stdio::null()).spawn().unwrap();
        until("the session is open", || self.sessions(&user.name) > 0).await;
        let result = self.lease("revoke", user).await;
        until("the session has ended", || session.try_wait().unwrap().is_some()).await;
        assert!(!session.wait().unwrap().success());
        assert!(self.db.sql_as(&user.name, &user.password, "SELECT 1").is_err());
        result
    }
}

pub async fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    wait::until_now(what, TIMEOUT, || if is_true() { Ok(()) } else { Err("not yet".to_owned()) })
        .await
        .unwrap();
}

#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL"]
async fn postgres_users_end_with_their_leases() {
    run_cases(Kind::Postgres).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs MariaDB"]
async fn mariadb_users_end_with_their_leases() {
    run_cases(Kind::MariaDb).await;
}

async fn run_cases(kind: Kind) {
    let Some(db) = Database::start(kind).await else { return };
    let cluster = one_node().ready().await.unwrap();
    let mount = Mount::new(cluster.at(0), &db).await;
    many_clients_share_few_sessions(&mount).await;
    revocation_ends_access(&mount).await;
    failed_creation_leaves_nothing(&mount).await;
    if kind == Kind::Postgres {
        owner_of_a_table_loses_its_login(&mount).await;
    }
    existing_user_is_not_touched(&mount).await;
    quotes_change_no_statement(&mount).await;
    lease_outlives_role_and_connection(&mount).await;
    assert!(!cluster.at(0).log().contains("p@ss"));
}

async fn many_clients_share_few_sessions(mount: &Mount<'_>) {
    mount.db.sql(
        mount.pick("ALTER USER keeper CONNECTION LIMIT 8", "ALTER USER keeper WITH MAX_USER_CONNECTIONS 8"),
    );
    let users = join_all((0..32).map(|_| async { mount.user("app").await.unwrap() })).await;
    assert_eq!((mount.users(), mount.leases("app").await), (32, 32));
    assert_eq!(mount.read_as(&users[0]).unwrap(), "42");
    join_all(users.iter().map(|user| async { mount.lease("renew", user).await.unwrap() })).await;
    join_all(users.iter().map(|user| async { mount.lease("revoke", user).await.unwrap() })).await;
    assert_eq!((mount.users(), mount.leases("app").await), (0, 0));
    mount.db.sql(
        mount.pick("ALTER USER keeper CONNECTION LIMIT -1", "ALTER USER keeper WITH MAX_USER_CONNECTIONS 0"),
    );
}

async fn revocation_ends_access(mount: &Mount<'_>) {
    mount.revoke_in_use(&mount.user("app").await.unwrap()).await.unwrap();
    mount.role("own", json!({ "revocation_statements": "nonsense" })).await;
    let user = mount.user("own").await.unwrap();
    assert_fails(mount.revoke_in_use(&user).await, "has lost its login, but cannot be dropped");
    let drop = mount.pick(r#"DROP OWNED BY "NAME"; DROP ROLE "NAME""#, "DROP USER 'NAME'@'127.%'");
    let by_grantor = r#"SET ROLE keeper; GRANT "NAME" TO keeper;"#;
    mount.db.sql(&[mount.pick(by_grantor, ""), drop].concat().replace("NAME", &user.name));
    mount.lease("revoke", &user).await.expect("the user is missing");

    mount.role("short", json!({ "default_ttl": 1 })).await;
    mount.user("short").await.unwrap();
    mount.wait_for_no_users().await;
}

async fn failed_creation_leaves_nothing(mount: &Mount<'_>) {
    mount.db.sql("CREATE TABLE shop.undone (name text); GRANT INSERT ON shop.undone TO keeper");
    let rollback = "INSERT INTO shop.undone VALUES ('{{name}}')";
    mount.role("broken", json!({ "then": "DROP '{{password}}'", "rollback_statements": rollback })).await;
    assert_fails(mount.user("broken").await, "'[password]'");
    assert_eq!((mount.users(), mount.leases("broken").await), (0, 0));
    assert!(mount.db.sql("SELECT name FROM shop.undone").starts_with("v-root-broken-"));
    mount.role("typo", json!({ "then": "SELECT '{{1,2}}', '{{ password }}'" })).await;
    assert_fails(mount.user("typo").await, "unknown placeholder {{ password }}");
    assert_eq!((mount.users(), mount.leases("typo").await), (0, 0));
}

async fn owner_of_a_table_loses_its_login(mount: &Mount<'_>) {
    let user = mount.user("app").await.unwrap();
    mount.db.sql_as(&user.name, &user.password, "CREATE TABLE shop.own AS SELECT 7").unwrap();
    assert_fails(mount.revoke_in_use(&user).await, "it owns objects");
    mount.db.sql(&format!(r#"REASSIGN OWNED BY "{}" TO postgres"#, user.name));
    mount.lease("revoke", &user).await.unwrap();
    assert_eq!((mount.users(), mount.db.sql("SELECT * FROM shop.own").as_str()), (0, "7"));
}

async fn existing_user_is_not_touched(mount: &Mount<'_>) {
    mount.db.sql(mount.pick("CREATE USER app PASSWORD 'own'", "CREATE USER app IDENTIFIED BY 'own'"));
    mount.write("db/config/main", json!({ "username_template": "{{.RoleName}}" })).await;
    assert_fails(mount.user("app").await, "exists already");
    assert_eq!(mount.leases("app").await, 0);
    mount.db.sql_as("app", "own", "SELECT 1").unwrap();

    mount.role("v-same", json!({})).await;
    let users = Vec::from_iter(join_all((0..8).map(|_| mount.user("v-same"))).await.into_iter().flatten());
    assert_eq!((users.len(), mount.leases("v-same").await), (1, 1));
    assert_eq!(mount.read_as(&users[0]).unwrap(), "42");
    mount.db.sql(mount.pick(r#"ALTER USER "v-same" RENAME TO gone"#, "DROP USER 'v-same'@'127.%'"));
    assert_fails(mount.user("v-same").await, "has a lease already");
    mount.lease("revoke", &users[0]).await.unwrap();
    mount.lease("revoke", &mount.user("v-same").await.unwrap()).await.unwrap();
}

async fn quotes_change_no_statement(mount: &Mount<'_>) {
    let policy = r#"length = 30
        rule "charset" { charset = "'\"\\;`$-" }"#;
    mount.write("sys/policies/password/quotes", json!({ "policy": policy })).await;
    for method in ["scram-sha-256", "password"] {
        let config = json!({
            "username_template": r#"v-'"`\;--{{random 8}}"#, "password_policy": "quotes",
            "password_authentication": method,
        });
        mount.write("db/config/main", config).await;
        let user = mount.user("app").await.unwrap();
        assert_eq!(mount.read_as(&user).unwrap(), "42");
        mount.lease("renew", &user).await.unwrap();
        mount.lease("revoke", &user).await.unwrap();
        assert_eq!(mount.users(), 0);
    }
}

async fn lease_outlives_role_and_connection(mount: &Mount<'_>) {
    let user = mount.user("app").await.unwrap();
    mount.write("db/config/main", json!({ "allowed_roles": "ap,x*" })).await;
    assert_fails(mount.user("app").await, "is not an allowed role");
    mount.role("app", json!({ "db_name": "other" })).await;
    assert_fails(mount.lease("renew", &user).await, "the role has another connection now");
    mount.call("DELETE", "db/roles/app", None).await.unwrap();
    assert_fails(mount.lease("renew", &user).await, "could not find role");
    mount.call("DELETE", "db/config/main", None).await.unwrap();
    until("the pool is closed", || mount.sessions("keeper") == 0).await;
    mount.call("DELETE", "sys/mounts/db", None).await.unwrap();
    assert_eq!(mount.users(), 0);
    until("the last pool is closed", || mount.sessions("keeper") == 0).await;
}
