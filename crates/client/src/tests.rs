//! Tests of retries and logins against scripted nodes, for failures that a real cluster shows only
//! by chance. `tests/e2e/clients/rust` in the repository has the tests with real nodes.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::{Client, Config, EncryptionContext, Error, KeyOptions, Login};

enum Answer {
    Json(u16, Value),
    /// The error page of a proxy.
    Page(u16),
    Disconnect,
    Never,
}

fn refusal(status: u16, message: &str) -> Answer {
    Answer::Json(status, json!({ "errors": [message] }))
}

fn success() -> Answer {
    let data = json!({ "ciphertext": "vault:v1:YQ==", "latest_version": 2, "version": 1, "ttl": 0 });
    Answer::Json(200, json!({ "data": data }))
}

fn new_token(token: &str) -> Answer {
    Answer::Json(200, json!({ "auth": { "client_token": token, "lease_duration": 3600, "renewable": true } }))
}

/// A server that answers as a function of the path, the token and the number of earlier requests
/// to that path.
struct Node {
    url: String,
    paths: Arc<Mutex<Vec<String>>>,
}

impl Node {
    async fn start(script: impl Fn(&str, &str, usize) -> Answer + Copy + Send + 'static) -> Node {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = Node { url: format!("http://{}", listener.local_addr().unwrap()), paths: Arc::default() };
        let paths = node.paths.clone();
        let service = service_fn(move |request: http::Request<Incoming>| {
            let path = request.uri().path();
            let token = request.headers().get("x-vault-token").map_or("", |value| value.to_str().unwrap());
            let mut paths = paths.lock().unwrap();
            let answer = script(path, token, paths.iter().filter(|earlier| *earlier == path).count());
            paths.push(path.to_owned());
            respond(answer)
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        node
    }

    fn requests(&self, suffix: &str) -> usize {
        self.paths.lock().unwrap().iter().filter(|path| path.ends_with(suffix)).count()
    }
}

async fn respond(answer: Answer) -> io::Result<http::Response<Full<bytes::Bytes>>> {
    let (status, body) = match answer {
        Answer::Json(status, body) => (status, body.to_string()),
        Answer::Page(status) => (status, "<html>".to_owned()),
        Answer::Disconnect => return Err(io::ErrorKind::BrokenPipe.into()),
        Answer::Never => match std::future::pending::<Infallible>().await {},
    };
    Ok(http::Response::builder().status(status).body(body.into()).unwrap())
}

async fn connect(nodes: &[&Node], login: Login) -> Client {
    let urls: Vec<_> = nodes.iter().map(|node| node.url.as_str()).collect();
    let config = Config::new(&urls.join(","), login).unwrap();
    Client::connect(Config { timeout: Duration::from_secs(1), max_retries: 1, ..config }).await.unwrap()
}

fn approle() -> Login {
    Login::AppRole { role_id: "r".to_owned(), secret_id: Some("s".into()) }
}

async fn encrypt(client: &Client) -> Result<(), Error> {
    client.encrypt("k", b"a", &EncryptionContext::new()).await.map(drop)
}

/// Answers after which the node may have executed the request.
const AMBIGUOUS: [fn() -> Answer; 5] = [
    || Answer::Disconnect,
    || Answer::Never,
    || Answer::Page(503),
    || refusal(500, "internal error"),
    || refusal(409, "outcome unknown"),
];

#[tokio::test]
async fn change_is_not_repeated_if_it_may_have_been_made() {
    join_all(AMBIGUOUS.map(|answer| async move {
        let bad = Node::start(move |_, _, _| answer()).await;
        let good = Node::start(|_, _, _| success()).await;
        let client = async || connect(&[&bad, &good], Login::None).await;
        let (first, second, third, fourth) = (client().await, client().await, client().await, client().await);
        let (options, data, kv) = (KeyOptions::default(), json!({}), (third.kv("s"), fourth.kv("s")));
        let outcomes = tokio::join!(
            first.rotate_key("k"),
            second.create_key("k", &options),
            kv.0.check_and_set("a", 0, &data),
            kv.1.delete("a"),
        );
        for error in [outcomes.0.err(), outcomes.1.err(), outcomes.2.err(), outcomes.3.err()] {
            assert!(matches!(error, Some(Error::OutcomeUnknown(_))), "{error:?}");
        }
        assert_eq!((bad.requests(""), good.requests("")), (4, 0));
        // The next call avoids the node that failed.
        assert_eq!(first.rotate_key("k").await, Ok(2));
    }))
    .await;
}

#[tokio::test]
async fn encryption_is_repeated_after_any_failure_of_a_node() {
    join_all(AMBIGUOUS.map(|answer| async move {
        let bad = Node::start(move |_, _, _| answer()).await;
        let good = Node::start(|_, _, _| success()).await;
        let client = connect(&[&bad, &good], Login::None).await;
        assert_eq!((encrypt(&client).await, encrypt(&client).await), (Ok(()), Ok(())));
        assert_eq!((bad.requests(""), good.requests("")), (1, 2));
    }))
    .await;
}

#[tokio::test]
async fn change_is_repeated_if_the_node_did_not_execute_it() {
    let sealed = Node::start(|_, _, _| refusal(503, "Vault is sealed")).await;
    let late =
        Node::start(|_, _, earlier| if earlier < 1 { refusal(503, "no leader") } else { success() }).await;
    assert_eq!(connect(&[&sealed, &late], Login::None).await.rotate_key("k").await, Ok(2));

    let error = connect(&[&sealed], Login::None).await.enable_key("k").await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable(why) if why.ends_with("Vault is sealed")), "{error}");
    assert_eq!(sealed.requests("enable"), 2);
}

#[tokio::test]
async fn refusal_is_not_repeated() {
    let node = Node::start(|path, _, _| match path {
        "/v1/transit/encrypt/k" => refusal(403, "1 error occurred:\n\t* permission denied\n\n"),
        _ => refusal(429, "rate limit quota exceeded"),
    })
    .await;
    let client = connect(&[&node], Login::None).await;
    let denied = Error::PermissionDenied("transit/encrypt/k: permission denied".to_owned());
    assert_eq!(encrypt(&client).await, Err(denied));
    assert!(matches!(client.describe_key("k").await, Err(Error::RateLimited { .. })));
    assert_eq!(node.requests(""), 2);
}

#[tokio::test]
async fn error_page_of_a_proxy_is_not_a_missing_secret() {
    let node = Node::start(|_, _, _| Answer::Page(404)).await;
    let read = connect(&[&node], Login::None).await.kv("secret").read::<Value>("a").await;
    assert!(matches!(read, Err(Error::Invalid(_))));
}

#[tokio::test]
async fn secret_of_another_type_is_not_in_the_error() {
    let node = Node::start(|_, _, _| {
        Answer::Json(200, json!({ "data": { "data": { "pin": "s3cr3t" }, "metadata": { "version": 1 } } }))
    })
    .await;
    let read = connect(&[&node], Login::None).await.kv("secret").read::<BTreeMap<String, u32>>("a").await;
    assert!(matches!(read, Err(Error::UnexpectedResponse(why)) if !why.contains("s3cr3t")));
}

const INVALID_TOKEN: &str = "2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n";

#[tokio::test]
async fn concurrent_requests_share_a_failed_login() {
    let node = Node::start(|path, _, earlier| match (path, earlier) {
        ("/v1/auth/approle/login", 0) => new_token("first"),
        ("/v1/auth/approle/login", 1) => refusal(400, "invalid role or secret ID"),
        ("/v1/auth/approle/login", _) => new_token("second"),
        _ => refusal(403, INVALID_TOKEN),
    })
    .await;
    let client = connect(&[&node], approle()).await;
    for outcome in join_all((0..32).map(|_| encrypt(&client))).await {
        assert_eq!(outcome, Err(Error::LoginFailed("invalid role or secret ID".to_owned())));
    }
    assert_eq!(node.requests("login"), 2);
}

#[tokio::test]
async fn request_logs_in_at_most_once() {
    let node = Node::start(|path, _, _| match path {
        "/v1/auth/approle/login" => new_token("t"),
        _ => refusal(403, INVALID_TOKEN),
    })
    .await;
    assert_eq!(encrypt(&connect(&[&node], approle()).await).await, Err(Error::InvalidToken));
    assert_eq!((node.requests("login"), node.requests("encrypt/k")), (2, 2));
}

#[tokio::test]
async fn token_that_may_not_look_itself_up_is_used() {
    let node = Node::start(|path, token, _| match (path, token) {
        ("/v1/transit/encrypt/k", "t") => success(),
        _ => refusal(403, "permission denied"),
    })
    .await;
    assert_eq!(encrypt(&connect(&[&node], Login::Token("t".into())).await).await, Ok(()));
}

#[tokio::test]
async fn renewal_is_repeated_after_an_outage_without_a_login() {
    let node = Node::start(|path, _, earlier| match (path, earlier) {
        ("/v1/auth/approle/login", _) => Answer::Json(
            200,
            json!({ "auth": { "client_token": "t", "lease_duration": 1, "renewable": true } }),
        ),
        (_, 0..2) => refusal(503, "Vault is sealed"),
        _ => new_token("t"),
    })
    .await;
    let _client = connect(&[&node], approle()).await;
    until(|| node.requests("renew-self") == 3).await;
    assert_eq!(node.requests("login"), 1);
}

#[tokio::test]
async fn renewal_ends_with_the_last_clone() {
    let node = Node::start(|_, _, _| new_token("t")).await;
    let client = connect(&[&node], approle()).await;
    let (session, clone) = (Arc::downgrade(&client.session), client.clone());
    drop(client);
    tokio::task::yield_now().await;
    assert_eq!(session.strong_count(), 2, "the clone and the task");
    drop(clone);
    until(|| session.strong_count() == 0).await;
}

async fn until(condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "the condition was not met in time");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
