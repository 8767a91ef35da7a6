//! The route of an engine decides where a request runs, and who may send it.

use std::{sync::LazyLock, time::Duration};

use serde_json::{Value, json};

use super::token::{Client, make, root};
use crate::{
    core::{
        node::Node,
        pipeline::RequestContext,
        test_replica::{TestNode, cluster, logical, request},
    },
    framework::{Access, Description, Engine, EngineRequest, Holdings, MountView, reads, route},
    logical::{
        ApiError,
        Operation::{self, Read, Update},
        ResponseBody,
        fields::NoFields,
        record::kind,
    },
    state::Transaction,
};

/// An engine whose reads create the key that they use, as `encrypt` does in Vault.
pub struct KeyEngine;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "keys",
    type_name: "keys",
    feature_level: 4,
    holdings: Holdings::NONE,
    help: "",
    routes: vec![
        route("use/{name}", &[Read, Update], Access::Token, reads(use_key)).exists(exists),
        route(
            "fail/{name}",
            &[Update],
            Access::Token,
            reads(|request, NoFields, view| {
                use_key(request, NoFields, view)?;
                view.keep_writes();
                Err(ApiError::invalid("failed"))
            }),
        ),
        route("export/{name}", &[Read], Access::Sudo, reads(use_key)),
    ],
});

impl Engine for KeyEngine {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn canonical_name(&self, _folder: &str, name: &str) -> Option<String> {
        Some(name.to_lowercase())
    }
}

fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(view.get_bytes(&[request.param("name")], kind::ENGINE)?.is_some())
}

fn use_key(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> Result<ResponseBody, ApiError> {
    let created = !exists(request, view)?;
    if created {
        view.put_bytes(&[request.param("name")], kind::ENGINE, vec![1].into())?;
    }
    Ok(ResponseBody::data([("created".to_owned(), created.into())].into_iter().collect()))
}

async fn cluster_with_engine(name: &str) -> (TestNode, TestNode) {
    let (leader, standby) = cluster();
    root(&leader).write(&format!("sys/mounts/{name}"), json!({ "type": name })).await.unwrap();
    (leader, standby)
}

fn data(answer: Result<ResponseBody, ApiError>) -> Value {
    logical(answer.unwrap()).data.unwrap().into()
}

/// Whether a standby answers a request itself.
async fn runs_on_standby(standby: &TestNode, operation: Operation, path: &str, body: &str) -> bool {
    let mut request = request(operation, path, body);
    request.no_forward = true;
    !matches!(standby.core.handle(request).await.result.unwrap(), ResponseBody::Redirect { .. })
}

fn log_index(node: &TestNode) -> u64 {
    node.node.replica().unwrap().state().applied().log_id.unwrap().index
}

#[test]
fn contributing_shows_the_example_as_it_is_compiled() {
    let example = include_str!("../../engines/example.rs");
    let shown = include_str!("../../../CONTRIBUTING.md").contains(example);
    assert!(shown, "copy src/engines/example.rs into CONTRIBUTING.md");
}

#[tokio::test]
async fn example_get_writes_and_post_runs_on_a_standby() {
    let (leader, standby) = cluster_with_engine("invitations").await;
    assert!(!runs_on_standby(&standby, Read, "invitations/new", "{}").await);
    let sent = standby.data("invitations/new").await.to_string();
    let before = log_index(&leader);
    assert!(runs_on_standby(&standby, Update, "invitations/check", &sent).await);
    for node in [&leader, &standby] {
        assert_eq!(data(node.write("invitations/check", &sent).await)["valid"], true);
    }
    // A repeated read leaves no response in the log either.
    let mut retry = request(Update, "invitations/check", &sent);
    retry.retry = true;
    let forwarded = retry.encode(4).unwrap();
    leader.core.handle_forwarded(forwarded.to_vec().into(), "n2").await;
    assert_eq!(log_index(&leader), before);
}

#[tokio::test]
async fn example_has_one_public_path() {
    let (_leader, standby) = cluster_with_engine("invitations").await;
    let anonymous = async |operation, path: &str, wrap_ttl_s| {
        let mut request = request(operation, path, r#"{"code":"wrong"}"#);
        (request.token, request.wrap_ttl_s) = (None, wrap_ttl_s);
        standby.core.handle(request).await.result
    };
    assert_eq!(data(anonymous(Update, "invitations/check", None).await)["valid"], false);
    for (operation, path) in
        [(Read, "invitations/new"), (Read, "invitations/check"), (Update, "invitations/x")]
    {
        assert_eq!(anonymous(operation, path, None).await, Err(ApiError::unauthenticated()), "{path}");
    }
    // A wrapped response would let every client store data.
    assert!(matches!(anonymous(Update, "invitations/check", Some(60)).await, Err(ApiError::Forbidden(_))));
}

#[tokio::test]
async fn example_task_deletes_expired_codes() {
    let (leader, _standby) = cluster_with_engine("invitations").await;
    let sent = data(leader.call(Read, "invitations/new", r#"{"ttl":"1m"}"#).await).to_string();
    let codes = || {
        let (unsealed, replica) = leader.core.open().unwrap();
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let table = leader.core.mounts.table(&unsealed.barrier, &mut txn).unwrap();
        txn.list(table.route("invitations/").unwrap().0.id, &["code"]).unwrap().len()
    };
    leader.core.task_step().await.unwrap();
    assert_eq!(codes(), 1);
    leader.replica.shared.advance(Duration::from_secs(120));
    assert_eq!(data(leader.write("invitations/check", &sent).await)["valid"], false);
    let deleted = async {
        while codes() > 0 {
            leader.core.task_step().await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), deleted).await.expect("the task runs");
}

#[tokio::test]
async fn example_fields_give_errors_warnings_and_help() {
    let (leader, _standby) = cluster_with_engine("invitations").await;
    assert_eq!(leader.write("invitations/check", "{}").await, Err(ApiError::invalid("missing code")));
    let answer = leader.write("invitations/check", r#"{"code":"a","cod":"b"}"#).await.unwrap();
    assert_eq!(logical(answer).warnings, ["Endpoint ignored these unrecognized parameters: [cod]"]);
    let Ok(ResponseBody::Raw(help)) = leader.call(Operation::Help, "invitations/new", "{}").await else {
        panic!()
    };
    let help: Value = serde_json::from_str(&help).unwrap();
    let text = help["help"].as_str().unwrap();
    assert!(
        text.contains("ttl (duration)\n        Lifetime of the code. The default is one hour."),
        "{text}"
    );
    let check = &help["openapi"]["paths"]["/invitations/check"];
    assert_eq!(check["x-vault-unauthenticated"], true);
    assert_eq!(
        check["post"]["requestBody"]["content"]["application/json"]["schema"]["required"],
        json!(["code"])
    );
}

#[tokio::test]
async fn read_that_writes_runs_again_on_the_leader() {
    let (leader, standby) = cluster_with_engine("keys").await;
    for (node, operation, path) in
        [(&leader, Read, "keys/use/a"), (&standby, Read, "keys/use/b"), (&standby, Update, "keys/use/c")]
    {
        assert!(!runs_on_standby(&standby, operation, path, "{}").await, "{path}");
        for created in [true, false] {
            let context = RequestContext::default();
            let may_write = context.may_write.clone();
            let (response, _) = node.core.handle_request(request(operation, path, "{}"), context).await;
            assert_eq!(data(response.result)["created"], created, "{path}");
            assert_eq!(may_write.is_set(), created, "a timeout leaves the outcome open only for a write");
        }
        assert!(runs_on_standby(&standby, operation, path, "{}").await, "{path}");
    }
    // A wrapped request goes to the leader before its handler has run.
    let (mut wrapped, context) = (request(Update, "keys/use/e", "{}"), RequestContext::default());
    wrapped.wrap_ttl_s = Some(60);
    let may_write = context.may_write.clone();
    standby.core.handle_request(wrapped, context).await.0.result.unwrap();
    assert!(may_write.is_set());
    // A failed read does not lose the writes that it wants to keep.
    assert_eq!(standby.write("keys/fail/d", "{}").await, Err(ApiError::invalid("failed")));
    assert_eq!(standby.data("keys/use/d").await["created"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_32_concurrent_reads_creates_the_key() {
    let (_leader, standby) = cluster_with_engine("keys").await;
    let calls = (0..32).map(|_| {
        let core = standby.core.clone();
        tokio::spawn(async move { data(core.handle(request(Update, "keys/use/a", "{}")).await.result) })
    });
    let answers = futures_util::future::try_join_all(calls).await.unwrap();
    assert_eq!(answers.iter().filter(|answer| answer["created"] == true).count(), 1);
}

async fn client<'a>(node: &'a TestNode, name: &str, policy: &str) -> Client<'a> {
    root(node).write(&format!("sys/policies/acl/{name}"), json!({ "policy": policy })).await.unwrap();
    make(&root(node), json!({ "policies": name })).await
}

#[tokio::test]
async fn secrets_engine_can_require_sudo_and_create() {
    let (_leader, node) = cluster_with_engine("keys").await;
    let user = client(&node, "user", r#"path "keys/*" { capabilities = ["read", "update"] }"#).await;
    let admin =
        client(&node, "admin", r#"path "keys/*" { capabilities = ["read", "create", "sudo"] }"#).await;
    assert_eq!(user.write("keys/use/a", json!({})).await, Err(ApiError::PermissionDenied));
    admin.write("keys/use/a", json!({})).await.unwrap();
    user.write("keys/use/a", json!({})).await.unwrap();
    assert_eq!(user.read("keys/export/a").await, Err(ApiError::PermissionDenied));
    admin.read("keys/export/a").await.unwrap();
}

#[tokio::test]
async fn other_spelling_of_a_name_does_not_bypass_a_deny() {
    let (_leader, node) = cluster_with_engine("keys").await;
    let policy =
        r#"path "keys/*" { capabilities = ["read"] } path "keys/use/root" { capabilities = ["deny"] }"#;
    let user = client(&node, "user", policy).await;
    assert_eq!(user.read("keys/use/ROOT").await, Err(ApiError::PermissionDenied));
    user.read("keys/use/Other").await.unwrap();
    assert_eq!(node.data("keys/use/other").await["created"], false);
}
