//! The web console over plain HTTP requests, as a browser without script sends them.
//!
//! `tests/console` has the tests with a real browser.

mod editing;
mod key_holders;
mod security;
mod settings;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use keystead_chaos::{Builder, Client, Cluster, Node, Response, wait};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

fn with_console(builder: Builder) -> Builder {
    builder.configure(|_, config| config.lines.push("ui = true".to_owned()))
}

/// A client that keeps cookies, and sends the header `Origin` with its forms.
#[derive(Clone)]
struct Browser {
    client: Client,
    origin: String,
    cookies: BTreeMap<String, String>,
    csrf_token: String,
}

impl Browser {
    fn at(node: &Node) -> Self {
        let (client, origin) = (node.client().without_token(), node.url());
        Self { client, origin, cookies: BTreeMap::new(), csrf_token: String::new() }
    }

    async fn logged_in(node: &Node, token: &str) -> Self {
        let mut browser = Self::at(node);
        assert_eq!(browser.post("/ui/login", &[("method", "token"), ("token", token)]).await.status, 303);
        browser.csrf_token = hidden_field(&browser.get("/ui/secrets").await, "csrf_token");
        browser
    }

    /// Returns a browser with the same cookies at another node.
    fn moved_to(&self, node: &Node) -> Self {
        Self { cookies: self.cookies.clone(), csrf_token: self.csrf_token.clone(), ..Self::at(node) }
    }

    async fn get(&self, url: &str) -> Response {
        self.send("GET", url, String::new()).await
    }

    /// Sends a form with the CSRF token, and stores the cookies of the response.
    async fn post(&mut self, url: &str, fields: &[(&str, &str)]) -> Response {
        let fields = fields.iter().copied().chain([("csrf_token", self.csrf_token.as_str())]);
        let pairs =
            fields.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
        let response = self.send("POST", url, pairs.collect::<Vec<_>>().join("&")).await;
        for header in response.headers.get_all("set-cookie") {
            let (name, value) = header.to_str().unwrap().split(';').next().unwrap().split_once('=').unwrap();
            self.cookies.insert(name.to_owned(), value.to_owned());
        }
        response
    }

    async fn send(&self, method: &str, url: &str, body: String) -> Response {
        let cookies: Vec<_> = self.cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let cookies = cookies.join("; ");
        let headers = [("Cookie", cookies.as_str()), ("Origin", self.origin.as_str())];
        self.client.send(method, url, Bytes::from(body), &headers).await.unwrap()
    }
}

fn hidden_field(page: &Response, name: &str) -> String {
    let text = page.text();
    let (_, rest) =
        text.split_once(&format!("name=\"{name}\" value=\"")).unwrap_or_else(|| panic!("{name}: {text}"));
    rest.split('"').next().unwrap().to_owned()
}

#[track_caller]
fn assert_page(page: &Response, status: u16, text: &str) {
    assert!(
        page.status == status && page.text().contains(text),
        "{status} with {text:?}: {} {}",
        page.status,
        page.text()
    );
}

/// Loads a page until it has a text.
async fn wait_for_page(browser: &Browser, url: &str, text: &str) -> Response {
    let load = || async {
        let page = browser.get(url).await;
        if page.text().contains(text) { Ok(page) } else { Err(page.text()) }
    };
    wait::until(text, Duration::from_secs(60), load).await.unwrap()
}

/// Sends an API request with the root token. Returns the document of its response.
async fn api(cluster: &Cluster, method: &str, path: &str, body: Value) -> Value {
    let body = Some(body).filter(|body| !body.is_null());
    let response = cluster.at(0).call(method, path, body.as_ref()).await.unwrap().ok().unwrap();
    if response.body.is_empty() { Value::Null } else { response.json() }
}

/// Creates a token that has these rules and the policy `default`.
async fn token_with(cluster: &Cluster, rules: &str) -> String {
    api(cluster, "PUT", "sys/policies/acl/few", json!({ "policy": rules })).await;
    let created = api(cluster, "PUT", "auth/token/create", json!({ "policies": ["few"] })).await;
    created["auth"]["client_token"].as_str().unwrap().to_owned()
}
