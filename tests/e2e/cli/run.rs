//! `run` with a server that the test plays. The transcripts `run_*.txt` use a real one.

use std::{process::Stdio, time::Duration};

use axum::Router;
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
async fn secret_with_a_lease_is_refused() {
    let (listener, address) = listen().await;
    let router = Router::new().fallback(async || r#"{"lease_id":"db/creds/app/1","data":{"A":"1"}}"#);
    tokio::spawn(async { axum::serve(listener, router).await });
    let home = tempfile::tempdir().unwrap();
    let cli = Cli::new(BINARY.as_ref(), home.path());
    let output = cli.run(&["run", &address, "-secret=db/creds/app", "--", "true"]).await.unwrap();
    assert!(output.code == 2 && output.stderr.contains("has a lease"), "{output:?}");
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
