//! Tests of the auth method ldap that need more records than logins can create quickly.

use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::mount_view::{commit, in_view};
use crate::{
    config::LockoutConfig,
    core::test_replica::leader,
    framework::lockout::{FailedLogins, stored_counts},
    logical::ApiError,
};

const MOUNT: &str = "auth/ldap";

/// Starts a directory that refuses each password and finds no user. Returns its URL.
async fn empty_directory() -> String {
    const BIND: u8 = 0x60;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("ldap://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                // The requests are short, so their lengths and ids have one byte.
                let mut bytes = [0; 256];
                while let Ok(6..) = stream.read(&mut bytes).await {
                    // A BindResponse with invalidCredentials, or a SearchResultDone with success.
                    let (tag, code) = if bytes[5] == BIND { (0x61, 49) } else { (0x65, 0) };
                    let response = [0x30, 12, 2, 1, bytes[4], tag, 7, 10, 1, code, 4, 0, 4, 0];
                    if stream.write_all(&response).await.is_err() {
                        break;
                    }
                }
            });
        }
    });
    url
}

#[tokio::test]
async fn unknown_ldap_names_get_at_most_10_000_failure_counts() {
    let (node, url) = (leader(), empty_directory().await);
    node.write("sys/auth/ldap", r#"{"type":"ldap"}"#).await.unwrap();
    for batch in Vec::from_iter(0..9_999).chunks(200) {
        commit(&node, MOUNT, |view| {
            batch.iter().try_for_each(|number| {
                FailedLogins::load(&format!("u{number}"), true, LockoutConfig::default(), view)?.add(view)
            })
        });
    }
    // With `discoverdn`, the search finds no user. Without it, the bind fails as for a wrong password.
    for (name, discoverdn, counts) in [("ana", true, 10_000), ("ben", true, 10_000), ("cy", false, 10_001)] {
        let config = json!({ "url": url, "userdn": "dc=a", "discoverdn": discoverdn });
        node.write("auth/ldap/config", &config.to_string()).await.unwrap();
        let refused = node.write(&format!("auth/ldap/login/{name}"), r#"{"password":"p"}"#).await;
        assert_eq!(refused, Err(ApiError::invalid("invalid credentials")), "{name}");
        assert_eq!(in_view(&node, MOUNT, |view| stored_counts(view)).0, Ok(counts), "{name}");
    }
}
