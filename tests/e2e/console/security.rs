//! Sessions, CSRF, escaping, and the rules that pages share with the API.

use serde_json::{Value, json};

use super::{Browser, api, assert_page, token_with, wait_for_page, with_console};
use crate::common::{one_node, three_nodes};

const NEW_SECRET: [(&str, &str); 5] =
    [("action", "save"), ("name", "app"), ("rows", "1"), ("name.0", "password"), ("value.0", "typed-value")];

#[tokio::test]
async fn the_console_is_off_by_default() {
    let cluster = one_node().ready().await.unwrap();
    for url in ["/", "/ui/", "/ui/unseal"] {
        assert_eq!(Browser::at(cluster.at(0)).get(url).await.status, 404);
    }
}

#[tokio::test]
async fn a_session_works_on_every_node_but_not_for_the_api() {
    let in_sites =
        three_nodes().configure(|at, config| config.storage_lines.push(format!("site = \"s{at}\"")));
    let cluster = with_console(in_sites).ready().await.unwrap();
    let token = &cluster.keys().root_token;
    let login = Browser::at(cluster.at(0)).post("/ui/login", &[("method", "token"), ("token", token)]).await;
    let cookie = login.header("set-cookie").unwrap();
    assert!(cookie.ends_with("; Path=/ui; SameSite=Strict; HttpOnly; Secure"), "{cookie}");
    assert!(!cookie.contains(&token[4..]));

    let mut browser = Browser::logged_in(cluster.at(0), token).await;
    for node in cluster.nodes() {
        let page =
            wait_for_page(&browser.moved_to(node), "/ui/cluster", "It tolerates the failure of 1 node.")
                .await;
        assert_eq!(page.header("cache-control"), Some("no-store"));
        assert!(page.header("content-security-policy").unwrap().contains("frame-ancestors 'none'"));
    }
    wait_for_page(&browser, "/ui/cluster", "the cluster survives its loss").await;
    assert_eq!(browser.get("/ui/assets/unknown").await.header("cache-control"), Some("no-store"));
    assert_eq!(browser.get("/v1/auth/token/lookup-self").await.status, 403);

    let cookie = browser.cookies.get_mut("keystead_session").unwrap();
    let changed = if cookie.as_bytes()[40] == b'A' { "B" } else { "A" };
    cookie.replace_range(40..41, changed);
    assert_eq!(browser.get("/ui/cluster").await.header("location"), Some("/ui/login?next=%2Fui%2Fcluster"));
}

#[tokio::test]
async fn a_form_needs_the_origin_and_the_csrf_token() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    let mut elsewhere = Browser { origin: "https://evil.example".to_owned(), ..browser.clone() };
    for url in ["/ui/init", "/ui/unseal", "/ui/login", "/ui/logout", "/ui/secrets/secret/?view=new"] {
        assert_page(&elsewhere.post(url, &NEW_SECRET).await, 403, "not sent by a page of this console");
    }
    let mut guessing = Browser { csrf_token: "guessed".to_owned(), ..browser.clone() };
    for url in ["/ui/logout", "/ui/cluster/snapshot", "/ui/secrets/secret/?view=new"] {
        assert_page(&guessing.post(url, &NEW_SECRET).await, 403, "does not belong to your session");
    }
    assert_eq!(cluster.at(0).get("app").await.unwrap(), None);
}

#[tokio::test]
async fn names_and_values_are_escaped() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let hostile = "\"'></textarea></pre><script>";
    api(&cluster, "PUT", "secret/data/%3Cscript%3E", json!({ "data": { hostile: hostile } })).await;
    let browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    for end in ["", "%3Cscript%3E", "%3Cscript%3E?view=edit"] {
        let page = browser.get(&format!("/ui/secrets/secret/{end}")).await;
        assert_page(&page, 200, "&#60;script&#62;");
        assert!(!page.text().contains("<script>"), "{}", page.text());
    }
}

#[tokio::test]
async fn a_page_has_only_the_rights_of_its_token() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let device = json!({ "type": "file", "options": { "file_path": "audit.log" } });
    api(&cluster, "PUT", "sys/audit/file", device).await;
    for name in ["open", "closed"] {
        cluster.at(0).put(name, &json!({ "value": format!("{name}-value") })).await.unwrap();
    }
    let token = token_with(&cluster, r#"path "secret/data/open" { capabilities = ["read"] }"#).await;
    let mut browser = Browser::logged_in(cluster.at(0), &token).await;
    assert_page(&browser.get("/ui/secrets/secret/open").await, 200, "open-value");
    assert_page(&browser.get("/ui/secrets/secret/closed").await, 403, "may not read secret/data/closed");
    assert_page(&browser.get("/ui/cluster").await, 403, "may not read sys/ha/nodes");
    assert_page(&browser.post("/ui/secrets/secret/?view=new", &NEW_SECRET).await, 403, "typed-value");

    let log = std::fs::read_to_string(cluster.at(0).data_dir().join("audit/audit.log")).unwrap();
    let entries = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let read = entries.into_iter().find(|entry| {
        entry["request"]["path"] == "secret/data/open" && entry["request"]["operation"] == "read"
    });
    let read = read.unwrap();
    assert_eq!(
        (&read["auth"]["policies"], &read["request"]["remote_address"]),
        (&json!(["default", "few"]), &json!("127.0.0.1"))
    );
}

#[tokio::test]
async fn quotas_of_the_api_apply_to_pages() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    api(&cluster, "PUT", "sys/auth/userpass", json!({ "type": "userpass" })).await;
    let quota = json!({ "path": "auth/userpass/", "rate": 1, "interval": "1h" });
    api(&cluster, "PUT", "sys/quotas/rate-limit/logins", quota).await;
    let mut browser = Browser::at(cluster.at(0));
    let guess = [("method", "userpass"), ("username", "ana"), ("password", "guess")];
    assert_page(&browser.post("/ui/login", &guess).await, 400, "invalid username or password");
    assert_page(&browser.post("/ui/login", &guess).await, 429, "rate limit quota exceeded");

    api(&cluster, "PUT", "sys/quotas/rate-limit/all", json!({ "rate": 1, "interval": "1h" })).await;
    for expected in [(200, Some("max-age=3600")), (429, None)] {
        let script = browser.get("/ui/assets/script.js").await;
        assert_eq!((script.status, script.header("cache-control")), expected);
    }
}

#[tokio::test]
async fn logging_out_revokes_only_a_token_of_the_login() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    api(&cluster, "PUT", "sys/auth/userpass", json!({ "type": "userpass" })).await;
    api(&cluster, "PUT", "auth/userpass/users/ana", json!({ "password": "right" })).await;
    let mut ana = Browser::at(cluster.at(0));
    ana.post("/ui/login", &[("method", "userpass"), ("username", "ana"), ("password", "right")]).await;
    ana.csrf_token = super::hidden_field(&ana.get("/ui/secrets").await, "csrf_token");
    let root = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    for (browser, status) in [(ana, 303), (root, 200)] {
        let left = browser.clone().post("/ui/logout", &[]).await;
        assert_eq!(left.header("location"), Some("/ui/login?done=logged-out"));
        assert_eq!(browser.get("/ui/secrets").await.status, status, "with a copy of the cookie");
    }
}

#[tokio::test]
async fn a_new_login_revokes_the_token_of_the_previous_one() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    api(&cluster, "PUT", "sys/auth/userpass", json!({ "type": "userpass" })).await;
    api(&cluster, "PUT", "auth/userpass/users/ana", json!({ "password": "right" })).await;
    let form = [("method", "userpass"), ("username", "ana"), ("password", "right")];
    let mut browser = Browser::at(cluster.at(0));
    browser.post("/ui/login", &form).await;
    let with_first_cookie = browser.clone();
    assert_eq!(with_first_cookie.get("/ui/secrets").await.status, 200);
    browser.post("/ui/login", &form).await;
    assert_eq!(with_first_cookie.get("/ui/secrets").await.status, 303);
    assert_eq!(browser.get("/ui/secrets").await.status, 200);
}

#[tokio::test]
async fn custom_headers_cannot_weaken_the_security_policy() {
    let line = r#"custom_response_headers { "default" = { "Content-Security-Policy" = ["default-src *"] } }"#;
    let builder = one_node().configure(move |_, config| config.listener_lines.push(line.to_owned()));
    let cluster = with_console(builder).ready().await.unwrap();
    let browser = Browser::at(cluster.at(0));
    let of_api = browser.get("/v1/sys/seal-status").await;
    assert_eq!(of_api.header("content-security-policy"), Some("default-src *"));
    let page = browser.get("/ui/login").await;
    assert!(page.header("content-security-policy").unwrap().starts_with("default-src 'none'"));
}

#[tokio::test]
async fn an_oidc_callback_needs_the_cookie_of_its_own_login() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let mut browser = Browser::at(cluster.at(0));
    browser.cookies.insert("keystead_oidc".to_owned(), format!("{}:nonce:", blake3::hash(b"own")));
    let callback =
        async |state| browser.get(&format!("/ui/vault/auth/oidc/oidc/callback?state={state}&code=1")).await;
    assert_page(&callback("other").await, 400, "began in another browser");
    // The console passes this one on. The mount does not exist.
    assert_page(&callback("own").await, 403, "permission denied");
}

#[tokio::test]
async fn a_login_does_not_use_up_a_wrapping_token() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let headers = [("X-Vault-Wrap-TTL", "600")];
    let wrapped =
        cluster.at(0).client().send("PUT", "/v1/sys/wrapping/wrap", r#"{"a":"b"}"#.into(), &headers).await;
    let token = wrapped.unwrap().json()["wrap_info"]["token"].clone();
    let form = [("method", "token"), ("token", token.as_str().unwrap())];
    assert_page(&Browser::at(cluster.at(0)).post("/ui/login", &form).await, 400, "wrapping token");
    assert_eq!(
        api(&cluster, "PUT", "sys/wrapping/unwrap", json!({ "token": token })).await["data"]["a"],
        "b"
    );
}

#[tokio::test]
async fn the_cluster_page_explains_a_lost_quorum() {
    let cluster = with_console(three_nodes()).ready().await.unwrap();
    let browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    cluster.kill_together(&[1, 2]).unwrap();
    let page = wait_for_page(&browser, "/ui/cluster", "needs a majority").await;
    assert_page(&page, 200, "No leader");
}
