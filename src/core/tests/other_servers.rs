//! Other servers and greedy clients harm no other request. A stand-in plays the Kubernetes API server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::{FutureExt as _, future::join_all};
use serde_json::json;
use tokio::{net::TcpListener, sync::Semaphore, time::timeout};

use super::token::{Client, auth, root};
use crate::{
    core::test_replica::{TestNode, leader},
    logical::{ApiError, HandlerResult, Operation},
};

const PATIENCE: Duration = Duration::from_secs(8);

/// An API server that says that each token is that of `evil/x`. Each answer needs a permit.
struct ApiServer {
    url: String,
    calls: AtomicUsize,
    answers: Semaphore,
}

impl ApiServer {
    async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = Arc::new(Self { url, calls: AtomicUsize::new(0), answers: Semaphore::new(0) });
        let shared = Arc::clone(&server);
        let answer = move || async move {
            shared.calls.fetch_add(1, Ordering::Relaxed);
            shared.answers.acquire().await.unwrap().forget();
            let user = json!({ "username": "system:serviceaccount:evil:x", "uid": "1" });
            json!({ "metadata": { "uid": "1" }, "status": { "authenticated": true, "user": user } })
                .to_string()
        };
        let router = axum::Router::new().fallback(answer);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let router = router.clone();
                let service = hyper::service::service_fn(move |request| {
                    tower::ServiceExt::oneshot(router.clone(), request)
                });
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(hyper_util::rt::TokioIo::new(stream), service);
                tokio::spawn(connection);
            }
        });
        server
    }

    async fn wait_for_calls(&self, count: usize) {
        let arrived = async {
            while self.calls.load(Ordering::Relaxed) < count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(PATIENCE, arrived).await.unwrap();
    }
}

async fn configure(node: &TestNode, url: &str) {
    let config =
        json!({ "kubernetes_host": url, "token_reviewer_jwt": "a.b.c", "disable_local_ca_jwt": true });
    root(node).write("auth/k/config", config).await.unwrap();
}

async fn bind_role(node: &TestNode, namespace: &str) {
    let role = json!({ "bound_service_account_names": "*", "bound_service_account_namespaces": namespace });
    root(node).write("auth/k/role/r", role).await.unwrap();
}

async fn enable(node: &TestNode, server: &ApiServer, namespace: &str) {
    node.write("sys/auth/k", r#"{"type":"kubernetes"}"#).await.unwrap();
    configure(node, &server.url).await;
    bind_role(node, namespace).await;
}

async fn login(node: &TestNode, address: &str) -> HandlerResult {
    let fields = json!({ "role": "r", "jwt": format!("e30.{}.x", URL_SAFE_NO_PAD.encode("{}")) });
    let mut request = root(node).request(Operation::Update, "auth/k/login", &fields);
    request.client_address = format!("{address}:1");
    node.core.handle(request).await.result
}

async fn logged_in<'a>(node: &'a TestNode, server: &ApiServer) -> Client<'a> {
    enable(node, server, "evil").await;
    server.answers.add_permits(1);
    Client { node, token: auth(login(node, "10.0.0.1").await)["client_token"].as_str().unwrap().to_owned() }
}

#[tokio::test]
async fn login_gets_no_token_from_the_next_mount_at_its_path() {
    let (node, server) = (leader(), ApiServer::start().await);
    enable(&node, &server, "evil").await;
    let replace = async {
        server.wait_for_calls(1).await;
        node.call(Operation::Delete, "sys/auth/k", "{}").await.unwrap();
        enable(&node, &server, "prod").await;
        server.answers.add_permits(2);
    };
    let (refused, ()) = tokio::join!(login(&node, "10.0.0.1"), replace);
    assert_eq!(refused, Err(ApiError::Forbidden("namespace not authorized".to_owned())));
}

#[tokio::test]
async fn renewal_sees_a_role_that_was_narrowed_meanwhile() {
    let (node, server) = (leader(), ApiServer::start().await);
    let pod = logged_in(&node, &server).await;
    let narrow = async {
        server.wait_for_calls(2).await;
        bind_role(&node, "prod").await;
        server.answers.add_permits(2);
    };
    let (refused, ()) = tokio::join!(pod.write("auth/token/renew-self", json!({})), narrow);
    assert!(refused.unwrap_err().to_string().contains("bound_service_account_namespaces"));
}

#[tokio::test]
async fn renewal_outlasts_an_outage_of_the_api_server() {
    let (node, server) = (leader(), ApiServer::start().await);
    let pod = logged_in(&node, &server).await;
    configure(&node, "http://127.0.0.1:1").await;
    pod.write("auth/token/renew-self", json!({})).await.unwrap();
    bind_role(&node, "prod").await;
    assert!(pod.write("auth/token/renew-self", json!({})).await.is_err());
}

#[tokio::test]
async fn repeated_preparation_delays_no_write() {
    let (node, server) = (leader(), ApiServer::start().await);
    enable(&node, &server, "evil").await;
    let repair = async {
        server.wait_for_calls(1).await;
        configure(&node, &server.url).await;
        server.answers.add_permits(1);
        server.wait_for_calls(2).await;
        timeout(PATIENCE, configure(&node, &server.url)).await.expect("the write does not wait");
        server.answers.add_permits(2);
    };
    tokio::join!(login(&node, "10.0.0.1"), repair).0.unwrap();
}

#[tokio::test]
async fn waiting_logins_are_bounded_and_take_turns() {
    let (node, server) = (leader(), ApiServer::start().await);
    enable(&node, &server, "prod").await;
    let refusals = AtomicUsize::new(0);
    let count =
        |result| refusals.fetch_add(usize::from(matches!(result, Err(ApiError::Busy(_)))), Ordering::Relaxed);
    let flood = join_all((0..600).map(|_| login(&node, "10.0.0.1").map(count)));
    let other = async {
        while refusals.load(Ordering::Relaxed) < 600 - 512 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let answer_slowly = async {
            for _ in 0..200 {
                server.answers.add_permits(1);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            std::future::pending().await
        };
        tokio::select! { result = login(&node, "10.0.0.2") => result, never = answer_slowly => never }
    };
    tokio::select! {
        _ = flood => panic!("the flood has ended"),
        result = timeout(2 * PATIENCE, other) => assert!(matches!(result, Ok(Err(ApiError::Forbidden(_)))), "{result:?}"),
    }
}

#[tokio::test]
async fn long_batches_let_other_clients_sign() {
    let node = leader();
    node.write("sys/mounts/transit", r#"{"type":"transit"}"#).await.unwrap();
    node.write("transit/keys/k", r#"{"type":"ecdsa-p521"}"#).await.unwrap();
    let sign = |items: usize, address: &str| {
        let fields = json!({ "batch_input": vec![json!({ "input": "" }); items] });
        let mut request = root(&node).request(Operation::Update, "transit/sign/k", &fields);
        request.client_address = format!("{address}:1");
        Box::pin(node.core.handle(request))
    };
    // There are fewer threads for keys than processors.
    let batches = (0..std::thread::available_parallelism().unwrap().get()).map(|_| sign(5_000, "10.0.0.1"));
    tokio::select! {
        biased;
        _ = futures_util::future::select_all(batches) => panic!("the other client has waited for a whole batch"),
        response = sign(1, "10.0.0.2") => assert!(response.result.is_ok()),
    }
}
