//! Tests with a second front end: each layer applies to a router that knows nothing of it.

use axum::{
    Router,
    response::{IntoResponse as _, Response},
    routing::{any, get, post},
};
use http::{Method, StatusCode, request::Parts};
use metrics_exporter_prometheus::PrometheusBuilder;

use super::{memory::MAX_MEMORY, *};
use crate::{
    api::vault::tests::Server,
    config::{AllowList, IpRange, XForwardedFor},
    core::{
        pipeline::RequestContext,
        test_replica::{ROOT, leader},
    },
    logical::{ApiError, Operation, Request, RequestPath},
    secret::SecretString,
};

/// A front end whose requests all count as requests for one secret. It refuses with status 418.
struct Tiny;

impl FrontEnd for Tiny {
    fn router(&self) -> Router<Arc<Core>> {
        async fn bug() {
            panic!("a bug in a handler");
        }
        Router::new()
            .route("/hello", get(async || "hello"))
            .route("/length", post(async |body: String| body.len().to_string()))
            .route("/client", get(async |vault: VaultRequest| vault.request.client_address.clone()))
            .route("/never", any(std::future::pending::<()>))
            .route("/bug", get(bug))
    }

    fn translate(&self, _: &Core, _: &ListenerRules, head: &Parts) -> Result<VaultRequest, Box<Response>> {
        let operation = if head.method == Method::POST { Operation::Update } else { Operation::Read };
        let mut request = Request::new(operation, RequestPath::from_encoded("secret/data/tiny").unwrap());
        request.token =
            head.headers.get("key").map(|key| SecretString::new(key.to_str().unwrap().to_owned()));
        Ok(VaultRequest { request, context: RequestContext::default() })
    }

    fn error_renderer(&self, _: &Parts) -> fn(ApiError) -> Response {
        |error| (StatusCode::IM_A_TEAPOT, error.to_string()).into_response()
    }
}

fn serving(rules: ListenerRules) -> Server {
    Server::with_front_end(leader(), None, rules, Tiny)
}

/// Sends a request without credentials. Returns the status and the body of the response.
async fn ask(server: &Server, method: &str, path: &str, body: &str) -> (u16, String) {
    let response = server.send(method, path, "", body.as_bytes()).await;
    (response.status, response.body)
}

fn refused(error: ApiError) -> (u16, String) {
    (418, error.to_string())
}

#[tokio::test]
async fn allow_list_sees_the_client_behind_a_proxy() {
    let x_forwarded_for =
        XForwardedFor { authorized: vec![IpRange::parse("127.0.0.1").unwrap()], ..XForwardedFor::default() };
    let clients = AllowList::parse(&["10.0.0.0/8".to_owned()]).unwrap();
    let server = serving(ListenerRules { clients, x_forwarded_for, ..ListenerRules::default() });
    let allowed = server.send("GET", "/client", "X-Forwarded-For: 10.0.0.1\r\n", b"").await;
    assert!(allowed.body.starts_with("10.0.0.1:"), "{}", allowed.body);
    for path in ["/hello", "/nowhere"] {
        let other = server.send("GET", path, "X-Forwarded-For: 192.0.2.7\r\n", b"").await;
        assert_eq!((other.status, &*other.body), (418, "client address 192.0.2.7 is not on the allow list"));
    }
}

#[tokio::test]
async fn rate_limit_of_the_vault_path_applies() {
    let server = serving(ListenerRules::default());
    let quota = r#"{"path":"secret/","rate":1,"interval":"1h"}"#;
    server.node.write("sys/quotas/rate-limit/kv", quota).await.unwrap();
    assert_eq!(ask(&server, "GET", "/hello", "").await, (200, "hello".to_owned()));
    let exceeded = ApiError::RateLimited { path: "secret/data/tiny".to_owned(), retry_after_s: 3_600 };
    assert_eq!(ask(&server, "GET", "/hello", "").await, refused(exceeded));
}

#[tokio::test]
async fn large_bodies_need_credentials() {
    let server = serving(ListenerRules { max_body_bytes: 200_000, ..ListenerRules::default() });
    assert_eq!(ask(&server, "POST", "/length", "abc").await, (200, "3".to_owned()));
    let key = format!("Key: {ROOT}\r\n");
    for body in ["x".repeat(100_000), ",".repeat(3_000)] {
        assert_eq!(ask(&server, "POST", "/length", &body).await, refused(ApiError::unauthenticated()));
        assert_eq!(server.send("POST", "/length", &key, body.as_bytes()).await.body, body.len().to_string());
    }
    let announced = format!(
        "POST /length HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{key}Content-Length: 200001\r\n\r\n"
    );
    let too_large = server.raw(announced.as_bytes()).await;
    assert_eq!((too_large.status, too_large.body), refused(ApiError::BodyTooLarge));
}

#[tokio::test]
async fn bodies_and_waiting_reads_need_memory_permits() {
    let node = leader();
    let state = ListenerState::new(Arc::clone(&node.core), Arc::default(), Tiny);
    for (method, memory) in [(Method::POST, &state.bodies), (Method::GET, &state.reads)] {
        let send = || {
            let request = http::Request::builder().method(&method).uri("/never").header("host", "x");
            Box::pin(answer(Arc::clone(&state), request.body(Body::from(vec![b'x'; 1_000])).unwrap()))
        };
        let mut waiting = send();
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());
        assert!(memory.in_use() > 1_000, "{method}");
        drop(waiting);
        let _all = memory.try_acquire(None, MAX_MEMORY).expect("the permit was released");
        assert_eq!(send().await.status(), 418, "{method}");
    }
}

#[tokio::test]
async fn slow_handlers_and_bodies_time_out() {
    let limit = Duration::from_millis(50);
    let timeouts = HttpTimeouts { read: limit, ..HttpTimeouts::default() };
    let server = serving(ListenerRules { max_request_duration: limit, timeouts, ..ListenerRules::default() });
    let (status, body) = ask(&server, "GET", "/never", "").await;
    assert!(status == 418 && body.contains("max_request_duration"), "{body}");
    assert_eq!(ask(&server, "POST", "/never", "").await, refused(ApiError::OutcomeUnknown));
    let slow = server
        .raw(b"POST /length HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 9\r\n\r\nx")
        .await;
    assert_eq!((slow.status, &*slow.body), (418, "request body was not received in time"));
}

#[tokio::test]
async fn all_responses_are_counted_and_get_the_listeners_headers() {
    // The runtime of this test has one thread, so the server uses this recorder, too.
    let recorder = PrometheusBuilder::new().build_recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let mut headers = ResponseHeaders::default();
    headers.add("x-node", "n7");
    let server = serving(ListenerRules { headers, ..ListenerRules::default() });
    for (path, status) in [("/hello", 200), ("/nowhere", 404), ("/length", 405), ("/bug", 418)] {
        let response = server.send("GET", path, "", b"").await;
        assert!(response.status == status && response.head.contains("x-node: n7"), "{}", response.head);
        let metrics = recorder.handle().render();
        assert!(metrics.contains(&format!("kms_http_requests_total{{code=\"{status}\"}} 1\n")), "{metrics}");
    }
}
