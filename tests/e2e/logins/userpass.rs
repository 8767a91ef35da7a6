//! Users of userpass who bring a bcrypt hash.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::common::one_node;

#[tokio::test]
async fn bcrypt_hash_works_until_the_first_login_and_reveals_no_user() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let client = cluster.at(0).client().with_timeout(Duration::from_secs(60));
    let post = async |path: &str, body: Value| client.call("POST", path, Some(&body)).await.unwrap().status;
    let login = async |name: &str, password: &str| {
        let start = Instant::now();
        (post(&format!("auth/userpass/login/{name}"), json!({ "password": password })).await, start.elapsed())
    };
    let hash = bcrypt::hash_with_salt("right", 5, [7; 16]).unwrap().to_string();
    let with_cost = |cost: &str| json!({ "password_hash": hash.replace("$05$", &format!("${cost}$")) });
    post("sys/auth/userpass", json!({ "type": "userpass" })).await;
    for cost in ["04", "13", "31"] {
        assert_eq!(post("auth/userpass/users/ana", with_cost(cost)).await, 400, "{cost}");
    }
    assert_eq!(post("auth/userpass/users/ana", with_cost("05")).await, 204);
    assert_eq!(post("auth/userpass/users/slow", with_cost("12")).await, 204);

    // Without the added work, the others would take a tenth of the time, or less.
    let mut fastest = [Duration::MAX; 3];
    for _ in 0..2 {
        for (name, fastest) in ["slow", "ana", "nobody"].into_iter().zip(&mut fastest) {
            let (status, duration) = login(name, "wrong").await;
            assert_eq!(status, 400);
            *fastest = duration.min(*fastest);
        }
    }
    assert!(fastest[1].min(fastest[2]) > fastest[0] / 4, "{fastest:?}");

    client.call("DELETE", "auth/userpass/users/slow", None).await.unwrap().ok().unwrap();
    for (password, status) in [("right", 200), ("wrong", 400), ("right", 200)] {
        assert_eq!(login("ana", password).await.0, status);
    }

    // bcrypt ignores all but 72 bytes. Argon2id does not, which shows that it has replaced the hash.
    let long = "x".repeat(72);
    let hash = bcrypt::hash_with_salt(&long, 5, [7; 16]).unwrap().to_string();
    assert_eq!(post("auth/userpass/users/ana/password", json!({ "password_hash": hash })).await, 204);
    assert_eq!(login("ana", &long).await.0, 200);
    assert_eq!(login("ana", &format!("{long}y")).await.0, 400);
}
