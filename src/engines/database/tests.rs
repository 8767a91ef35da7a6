//! Creation, revocation and rotation through the whole vault, with a failure at each step.

use std::time::Duration;

use serde_json::{Value, json};

use super::driver::fake::{self, Fault};
use crate::{
    core::{
        Progress,
        test_replica::{TestNode, leader, logical},
    },
    logical::{ApiError, HandlerResult, Logical, Operation},
};

const FAULTS: [Fault; 4] = [Fault::Refused, Fault::AnswerLost, Fault::Hang, Fault::Panic];
const CREATE: &str = "CREATE '{{name}}' '{{password}}'";
const CREATE_WITH_PREFIX: &str = "CREATE 'app_{{name}}' '{{password}}'";
const ALTER: &str = "ALTER '{{name}}' '{{password}}'";

/// A vault whose mount `db` has the connection `c` to the server `a`.
struct Vault(TestNode);

fn connection(host: &str, user: &str, password: &str) -> Value {
    fake::with(host, |server| server.users.insert(user.to_owned(), password.to_owned()));
    json!({
        "plugin_name": "postgresql-database-plugin", "allowed_roles": "*", "username": user, "password": password,
        "connection_url": format!("postgres://{}@{host}/?fake=1", "{{username}}:{{password}}"),
        "root_rotation_statements": ALTER, "max_idle_connections": -1,
    })
}

/// Returns the number of users on the server `a`, without the vault's own.
fn users() -> usize {
    fake::with("a", |server| server.users.len() - 1)
}

fn field<'a>(response: &'a Logical, name: &str) -> &'a str {
    response.data.as_ref().unwrap()[name].as_str().unwrap()
}

/// Runs `work` while a step of the server `a` fails. Also returns whether it had so many steps.
async fn with_fault<T>(step: usize, fault: Fault, work: impl Future<Output = T>) -> (T, bool) {
    fake::with("a", |server| server.fault = Some((step, fault)));
    (work.await, fake::with("a", |server| server.fault.take().is_none()))
}

/// Calls `case` for each fault and each step, until it returns false because there are no more steps.
async fn for_each_fault(at_least: usize, case: impl AsyncFn(usize, Fault) -> bool) {
    for fault in FAULTS {
        let mut step = 0;
        while case(step, fault).await {
            step += 1;
        }
        assert!(step >= at_least, "only {step} steps");
    }
}

impl Vault {
    async fn start() -> Self {
        let vault = Self(leader());
        vault.write("sys/mounts/db", json!({ "type": "database" })).await.unwrap();
        vault.write("db/config/c", connection("a", "vault", "first")).await.unwrap();
        vault.role(CREATE, "").await;
        vault
    }

    async fn write(&self, path: &str, body: Value) -> HandlerResult {
        self.0.write(path, &body.to_string()).await
    }

    async fn role(&self, create: &str, revoke: &str) {
        let role = json!({ "db_name": "c", "creation_statements": create, "revocation_statements": revoke });
        self.write("db/roles/r", role).await.unwrap();
    }

    async fn static_role(&self) {
        fake::with("a", |server| server.users.insert("app".to_owned(), "old".to_owned()));
        let role = json!({
            "db_name": "c", "username": "app", "rotation_period": "999h", "rotation_statements": ALTER,
            "skip_import_rotation": true, "password": "old",
        });
        self.write("db/static-roles/s", role).await.unwrap();
    }

    /// Creates a user while the cluster is at this feature level.
    async fn user_at(&self, level: u32) -> Logical {
        let present = std::mem::replace(&mut *self.0.replica.feature_level.lock(), level);
        let user = logical(self.0.read("db/creds/r").await.unwrap());
        *self.0.replica.feature_level.lock() = present;
        user
    }

    async fn revoke(&self, user: &Logical) -> HandlerResult {
        // A request takes a failure of the same millisecond for its own.
        self.0.replica.shared.advance(Duration::from_millis(1));
        self.write("sys/leases/revoke", json!({ "lease_id": user.lease_id })).await
    }

    async fn leases(&self) -> usize {
        self.0.list("sys/leases/lookup/db/creds/r").await.map_or(0, |keys| keys.len())
    }

    /// Lets all calls end, and all retries run.
    async fn settle(&self) {
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_secs(30)).await;
            self.0.replica.shared.advance(Duration::from_secs(100));
            while self.0.core.background_step().await.unwrap() == Progress::More {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_creation_leaves_no_user() {
    let vault = Vault::start().await;
    vault.role(&format!("{CREATE}; {ALTER}"), "").await;
    for_each_fault(5, async |step, fault| {
        let (result, has_failed) = with_fault(step, fault, vault.0.read("db/creds/r")).await;
        assert_eq!(result.is_err(), has_failed, "{fault:?} at {step}");
        match result {
            Ok(user) => drop(vault.revoke(&logical(user)).await.unwrap()),
            Err(error) => {
                assert_eq!(error.to_string().contains("the driver"), fault == Fault::Panic, "{error}")
            }
        }
        vault.settle().await;
        assert_eq!((users(), vault.leases().await), (0, 0), "{fault:?} at {step}");
        has_failed
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lease_outlives_the_access_after_a_failure_at_any_step() {
    let vault = Vault::start().await;
    for (statements, level) in [("", 6), ("DROP '{{name}}'", 6), ("DROP '{{name}}'", 5)] {
        vault.role(CREATE, statements).await;
        for_each_fault(7, async |step, fault| {
            let user = vault.user_at(level).await;
            fake::with("a", |server| server.sessions.insert(field(&user, "username").to_owned()));
            let has_access = || users() > 0 || fake::with("a", |server| !server.sessions.is_empty());
            let (result, has_failed) = with_fault(step, fault, vault.revoke(&user)).await;
            let case = format!("{statements:?} of level {level}, {fault:?} at {step}");
            assert!(!has_access() || (result.is_err() && vault.leases().await == 1), "{case}");
            vault.settle().await;
            assert!(!has_access() && vault.leases().await == 0, "{case}");
            has_failed
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn unseen_user_is_revoked_only_by_the_statements_of_its_role() {
    let vault = Vault::start().await;
    for level in [5, 6] {
        vault.role(CREATE_WITH_PREFIX, "").await;
        let user = vault.user_at(level).await;
        assert!(user.warnings.concat().contains("cannot find a user"));
        for (statements, reason) in
            [("", "give the role revocation_statements"), ("DROP '{{name}}'", "refused")]
        {
            vault.role(CREATE_WITH_PREFIX, statements).await;
            let error = vault.revoke(&user).await.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
            vault.settle().await;
            assert_eq!((users(), vault.leases().await), (1, 1));
        }
        vault.role(CREATE_WITH_PREFIX, "DROP 'app_{{name}}'").await;
        vault.revoke(&user).await.unwrap();
        assert_eq!((users(), vault.leases().await), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn unseen_user_keeps_its_lease_after_the_connection_has_moved() {
    let vault = Vault::start().await;
    vault.role(CREATE_WITH_PREFIX, "nonsense").await;
    let leases = [vault.user_at(5).await, vault.user_at(6).await];
    vault.write("db/config/c", connection("b", "vault", "second")).await.unwrap();
    for user in &leases {
        assert!(vault.revoke(user).await.unwrap_err().to_string().contains("refused"));
    }
    vault.write("sys/leases/revoke-force/db", json!({})).await.unwrap();
    assert_eq!((users(), vault.leases().await), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn user_is_not_dropped_while_its_session_is_open() {
    let vault = Vault::start().await;
    let user = vault.user_at(6).await;
    let name = field(&user, "username");
    fake::with("a", |server| server.refuses_to_close = server.sessions.insert(name.to_owned()));
    assert!(vault.revoke(&user).await.unwrap_err().to_string().contains("cannot close the sessions"));
    vault.settle().await;
    assert_eq!((users(), vault.leases().await), (1, 1));
    assert!(!fake::with("a", |server| server.accepts(name, field(&user, "password"))));
    fake::with("a", |server| server.refuses_to_close = false);
    vault.revoke(&user).await.unwrap();
    assert!(fake::with("a", |server| server.sessions.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn no_failure_of_a_rotation_loses_a_password() {
    let vault = Vault::start().await;
    vault.static_role().await;
    for path in ["db/rotate-role/s", "db/rotate-root/c"] {
        for_each_fault(3, async |step, fault| {
            let before = fake::with("a", |server| server.users.clone());
            let (result, has_failed) = with_fault(step, fault, vault.write(path, json!({}))).await;
            let case = format!("{path}, {fault:?} at {step}: {result:?}");
            assert!(
                if result.is_ok() { fake::with("a", |server| server.users != before) } else { has_failed },
                "{case}"
            );
            vault.settle().await;
            let credentials = logical(vault.0.read("db/static-creds/s").await.unwrap());
            assert!(
                fake::with("a", |server| server.accepts("app", field(&credentials, "password"))),
                "{case}"
            );
            vault.write("db/reset/c", json!({})).await.expect(&case);
            has_failed
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn rotation_keeps_the_password_of_a_connection_that_has_moved() {
    let vault = Vault::start().await;
    vault.write("db/config/c", json!({ "root_rotation_statements": ["SLEEP", ALTER] })).await.unwrap();
    let (rotated, moved) = tokio::join!(vault.write("db/rotate-root/c", json!({})), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        vault.write("db/config/c", connection("b", "vault", "second")).await
    });
    assert!(moved.is_ok() && matches!(rotated, Err(ApiError::Busy(_))), "{rotated:?}");
    vault.settle().await;
    assert!(fake::with("b", |server| server.accepts("vault", "second")));
    vault.user_at(6).await;
}

#[tokio::test(start_paused = true)]
async fn no_connection_logs_in_as_the_user_of_a_static_role() {
    let vault = Vault::start().await;
    vault.static_role().await;
    vault.write("db/config/elsewhere", connection("b", "app", "old")).await.unwrap();
    for (name, config) in [("d", connection("a", "app", "old")), ("c", connection("b", "vault", "first"))] {
        let error = vault.write(&format!("db/config/{name}"), config).await.unwrap_err().to_string();
        assert!(error.contains(r#"the static role "s" rotates"#), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn imported_password_has_a_time_of_rotation() {
    let vault = Vault::start().await;
    vault.static_role().await;
    assert!(vault.0.data("db/static-creds/s").await["last_vault_rotation"].is_string());
}

#[tokio::test(start_paused = true)]
async fn edited_url_keeps_its_masked_password() {
    let vault = Vault::start().await;
    for url in ["postgres://vault:first@a/?fake=1", "postgres://vault:xxxxx@a/?fake=1&connect_timeout=5"] {
        vault
            .write("db/config/c", json!({ "connection_url": url, "verify_connection": false }))
            .await
            .unwrap();
        vault.user_at(6).await;
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_name_matches_no_route() {
    let vault = Vault::start().await;
    for (operation, path) in [(Operation::Delete, "db/roles/a-"), (Operation::Update, "db/reset/NOT REAL")] {
        assert_eq!(
            vault.0.call(operation, path, "{}").await,
            Err(ApiError::UnsupportedPath { authenticated: true })
        );
    }
}

#[tokio::test(start_paused = true)]
async fn older_lease_does_not_take_a_group_for_its_user() {
    let vault = Vault::start().await;
    vault.role(&format!("{CREATE}; {CREATE_WITH_PREFIX}"), "").await;
    let user = vault.user_at(5).await;
    fake::with("a", |server| server.locked.insert(field(&user, "username").to_owned()));
    assert!(vault.revoke(&user).await.unwrap_err().to_string().contains("cannot tell which account"));
}
