//! `run` with a server that the test plays. The transcripts `run_*.txt` use a real one.

use std::{process::Stdio, time::Duration};

use axum::{Router, http::StatusCode, routing::put};
use keystead_chaos::{Cli, skip};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{net::TcpListener, process::Command, time::timeout};

use crate::common::BINARY;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a listener, and the flag with its address.
async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let flag = format!("-address=http://{}", listener.local_addr().unwrap());
    (listener, flag)
}

#[tokio::test]
async fn renewal_passes_a_sealed_and_a_hanging_node() {
    let lease = async || r#"{"lease_id":"a/1","lease_duration":12,"renewable":true,"data":{"A":"1"}}"#;
    let sealed =
        Router::new().route("/v1/sys/leases/renew", put(StatusCode::SERVICE_UNAVAILABLE)).fallback(lease);
    let hanging = Router::new().fallback(std::future::pending::<()>);
    let healthy = Router::new().fallback((StatusCode::BAD_REQUEST, r#"{"errors":["lease not found"]}"#));
    let mut addresses = Vec::new();
    for router in [sealed, hanging, healthy] {
        let (listener, _) = listen().await;
        addresses.push(format!("http://{}", listener.local_addr().unwrap()));
        tokio::spawn(async { axum::serve(listener, router).await });
    }
    let (home, address) = (tempfile::tempdir().unwrap(), format!("-address={}", addresses.join(",")));
    let cli = Cli::new(BINARY.as_ref(), home.path());
    let output = cli.run(&["run", &address, "-secret=db/creds/app", "--", "sleep", "60"]).await.unwrap();
    assert!(output.code == 2 && output.stderr.contains("was revoked: lease not found"), "{output:?}");
}

#[tokio::test]
async fn token_is_revoked_past_a_hanging_node() {
    let answer =
        async || r#"{"lease_id":"a/1","lease_duration":600,"data":{"A":"1"},"auth":{"client_token":"t"}}"#;
    let healthy = Router::new().fallback(answer);
    let hanging = healthy.clone().route("/v1/auth/token/revoke-self", put(std::future::pending::<()>));
    let mut addresses = Vec::new();
    for router in [hanging, healthy] {
        let (listener, _) = listen().await;
        addresses.push(format!("http://{}", listener.local_addr().unwrap()));
        tokio::spawn(async { axum::serve(listener, router).await });
    }
    let (home, address) = (tempfile::tempdir().unwrap(), format!("-address={}", addresses.join(",")));
    let cli = Cli::new(BINARY.as_ref(), home.path()).with("VAULT_ROLE_ID", "r");
    let output = cli.run(&["run", &address, "-method=approle", "-secret=a", "--", "true"]).await.unwrap();
    assert!(output.code == 0 && output.stderr.is_empty(), "{output:?}");
}

#[tokio::test]
async fn program_is_stopped_at_the_maximum_ttl() {
    let (listener, address) = listen().await;
    let lease = async || r#"{"lease_id":"a/1","lease_duration":6,"renewable":true,"data":{"A":"1"}}"#;
    let capped = async || r#"{"lease_id":"a/1","lease_duration":0,"renewable":true}"#;
    let router = Router::new().route("/v1/sys/leases/renew", put(capped)).fallback(lease);
    tokio::spawn(async { axum::serve(listener, router).await });
    let home = tempfile::tempdir().unwrap();
    let cli = Cli::new(BINARY.as_ref(), home.path());
    let output = cli.run(&["run", &address, "-secret=db/creds/app", "--", "sleep", "60"]).await.unwrap();
    let message = "Stopping \"sleep\", because the lease of db/creds/app reaches its maximum TTL.";
    assert!(output.code == 2 && output.stderr.starts_with(message), "{output:?}");
}

#[tokio::test]
async fn first_process_of_a_container_stops_while_it_waits() {
    let in_container = |program: &str| {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--pid", "--kill-child", program]).stdin(Stdio::null());
        command.env_clear().env("PATH", "/usr/bin:/bin").process_group(0).kill_on_drop(true);
        command
    };
    if !in_container("true").status().await.is_ok_and(|status| status.success()) {
        return skip("this user cannot create a PID namespace");
    }
    for signal in [Signal::TERM, Signal::INT] {
        let (listener, address) = listen().await;
        let mut child =
            in_container(BINARY).args(["run", &address, "-secret=a/b", "--", "true"]).spawn().unwrap();
        let _unanswered = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
        // `unshare` itself ignores both signals.
        kill_process_group(Pid::from_raw(child.id().unwrap() as i32).unwrap(), signal).unwrap();
        let status = timeout(TIMEOUT, child.wait()).await.unwrap().unwrap();
        assert_eq!(status.code(), Some(128 + signal.as_raw()));
    }
}
