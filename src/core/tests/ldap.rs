//! Tests of the auth method ldap that need many records, or exact answers of a directory.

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

/// The tags of a BindResponse, a SearchResultDone and an ExtendedResponse (RFC 4511).
const BIND: u8 = 0x61;
const SEARCH: u8 = 0x65;
const EXTENDED: u8 = 0x78;
const INVALID_CREDENTIALS: u8 = 49;
const UNWILLING_TO_PERFORM: u8 = 53;

/// Starts a directory that answers the requests of each connection with these tags and result codes.
///
/// Returns its URL.
async fn directory(responses: &'static [(u8, u8)]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("ldap://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                for (id, &(tag, code)) in (1..).zip(responses) {
                    assert_ne!(stream.read(&mut [0; 1_024]).await.unwrap(), 0);
                    stream.write_all(&[0x30, 12, 2, 1, id, tag, 7, 10, 1, code, 4, 0, 4, 0]).await.unwrap();
                }
            });
        }
    });
    url
}

#[tokio::test]
async fn unknown_ldap_names_get_at_most_10_000_failure_counts() {
    let node = leader();
    node.write("sys/auth/ldap", r#"{"type":"ldap"}"#).await.unwrap();
    for batch in Vec::from_iter(0..9_999).chunks(200) {
        commit(&node, MOUNT, |view| {
            batch.iter().try_for_each(|number| {
                FailedLogins::load(&format!("u{number}"), true, LockoutConfig::default(), view)?.add(view)
            })
        });
    }
    let alias = json!({ "name": "seen", "mount_accessor": node.data("sys/auth/ldap").await["accessor"] });
    node.write("identity/entity-alias", &alias.to_string()).await.unwrap();
    // With `discoverdn`, the search finds no user. Without it, the bind fails as for a wrong password.
    for (name, discoverdn, counts) in [
        ("ana", true, 10_000),
        ("ben", true, 10_000),
        ("cy", false, 10_000),
        ("known", false, 10_001),
        ("seen", false, 10_002),
    ] {
        let url = directory(if discoverdn { &[(SEARCH, 0)] } else { &[(BIND, INVALID_CREDENTIALS)] }).await;
        let config = json!({ "url": url, "userdn": "dc=a", "discoverdn": discoverdn });
        node.write("auth/ldap/config", &config.to_string()).await.unwrap();
        node.write("auth/ldap/users/known", "{}").await.unwrap();
        let refused = node.write(&format!("auth/ldap/login/{name}"), r#"{"password":"p"}"#).await;
        assert_eq!(refused, Err(ApiError::invalid("invalid credentials")), "{name}");
        assert_eq!(in_view(&node, MOUNT, |view| stored_counts(view)).0, Ok(counts), "{name}");
    }
}

#[tokio::test]
async fn ldap_rotation_succeeds_if_another_request_set_the_password() {
    const REFUSED: (u8, u8) = (BIND, INVALID_CREDENTIALS);
    const UNWILLING: (u8, u8) = (EXTENDED, UNWILLING_TO_PERFORM);
    let node = leader();
    node.write("sys/auth/ldap", r#"{"type":"ldap"}"#).await.unwrap();
    // The requests are: a bind with the new password, one with the old, the change, and a check.
    let cases: [(&[(u8, u8)], bool); 4] = [
        (&[REFUSED, REFUSED, (BIND, 0)], true),
        (&[REFUSED, (BIND, 0), UNWILLING, (BIND, 0)], true),
        (&[REFUSED, (BIND, 0), UNWILLING, REFUSED], false),
        (&[REFUSED, (BIND, 0), (EXTENDED, 0), REFUSED], false),
    ];
    for (responses, succeeds) in cases {
        let config = json!({ "url": directory(responses).await, "binddn": "cn=a", "bindpass": "old" });
        node.write("auth/ldap/config", &config.to_string()).await.unwrap();
        let rotated = node.write("auth/ldap/config/rotate-root", "{}").await;
        assert_eq!(rotated.is_ok(), succeeds, "{responses:?}: {rotated:?}");
    }
}

#[tokio::test]
async fn other_unicode_spellings_never_reach_a_bind() {
    let node = leader();
    node.write("sys/auth/ldap", r#"{"type":"ldap"}"#).await.unwrap();
    // This directory closes each connection, so a bind would give another error.
    let config = json!({ "url": directory(&[]).await, "userdn": "dc=a" });
    node.write("auth/ldap/config", &config.to_string()).await.unwrap();
    for (name, is_refused) in [("\u{1d41a}dmin", true), ("ad\u{ad}min", true), ("m\u{fc}ller", false)] {
        let result = node.write(&format!("auth/ldap/login/{name}"), r#"{"password":"p"}"#).await;
        assert_eq!(result == Err(ApiError::invalid("invalid credentials")), is_refused, "{name}");
    }
}
