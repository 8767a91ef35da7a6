//! Client for the Kubernetes API server: reviews tokens, and reads service accounts and namespaces.
//!
//! The *reviewer* is the account with which the vault calls the API server.

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use http::header;
use keystead_client::{POD_TOKEN_FILE, transport::escape_path};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use zeroize::Zeroizing;

use super::config::Config;
use crate::{
    framework::HttpClient,
    logical::{ApiError, json},
    state::Cacheable,
};

/// The CA of the API server, in a pod. The kubelet replaces it and the token when they rotate.
pub const LOCAL_CA: &str = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt";
/// Name of the failed check if the API server gives no usable answer.
const API_SERVER: &str = "api_server";

/// The API server of a mount.
pub struct ApiServer {
    /// The configuration of the mount.
    pub config: Config,
    /// The client, and the CA in PEM that it trusts.
    http: Mutex<Option<(String, Arc<HttpClient>)>>,
}

/// A service account that the API server has identified.
#[derive(Clone)]
pub struct ServiceAccount {
    pub namespace: String,
    pub name: String,
    /// Unique id. It changes if the account is deleted and created again.
    pub uid: String,
}

/// Why a login or renewal is refused. The reason is only for the log.
pub struct Failure {
    /// The name of the failed check.
    pub check: &'static str,
    pub reason: String,
}

impl Cacheable for ApiServer {
    type Stored = Config;

    fn parse(config: Config) -> Result<Self, ApiError> {
        Ok(Self { config, http: Mutex::default() })
    }
}

impl ApiServer {
    /// Returns the service account of a JWT that is valid for one of `audiences` (TokenReview).
    pub async fn review(&self, jwt: &str, audiences: &[String]) -> Result<ServiceAccount, Failure> {
        #[derive(Serialize)]
        struct Spec<'a> {
            token: &'a str,
            audiences: &'a [String],
        }
        let mut body = Zeroizing::new(Vec::with_capacity(jwt.len() + 1_024));
        body.extend(br#"{"apiVersion":"authentication.k8s.io/v1","kind":"TokenReview","spec":"#);
        serde_json::to_writer(&mut *body, &Spec { token: jwt, audiences })
            .expect("JSON is written to memory");
        body.push(b'}');
        let path = "apis/authentication.k8s.io/v1/tokenreviews";
        let status = match self.call(path, Some(Bytes::from_owner(body)), jwt).await? {
            (200 | 201, mut review) => {
                // The response repeats the client's JWT in `spec`, so wipe it.
                json::wipe(&mut review.get_mut("spec").into_iter());
                review["status"].take()
            }
            (401, _) if self.reviewer_token().await.is_empty() => {
                return Err(Failure::new("token_review", "the API server does not accept the token"));
            }
            (401 | 403, answer) => {
                let remedy = "the reviewer must be valid, and needs the cluster role system:auth-delegator";
                return Err(Failure::new("token_reviewer", format!("{}; {remedy}", answer["message"])));
            }
            (code, _) => return Err(unexpected(code, path)),
        };
        if status["authenticated"] != true {
            return Err(Failure::new(
                "token_review",
                status["error"].as_str().unwrap_or("the token is not valid"),
            ));
        }
        // An authenticator without support for audiences ignores them, and returns none.
        // So the response must confirm one of the requested audiences.
        let mut confirmed = status["audiences"].as_array().into_iter().flatten();
        if !audiences.is_empty() && !confirmed.any(|found| audiences.iter().any(|wanted| found == wanted)) {
            return Err(Failure::new("audience", format!("the token is not valid for {audiences:?}")));
        }
        let text = |name: &str| status["user"][name].as_str().unwrap_or_default();
        match text("username").strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':')) {
            Some((namespace, name)) if !text("uid").is_empty() => Ok(ServiceAccount {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                uid: text("uid").to_owned(),
            }),
            _ => Err(Failure::new("token_review", format!("{:?} is no service account", text("username")))),
        }
    }

    /// Whether a service account exists. `None` if the reviewer may not read it.
    pub async fn exists(&self, account: &ServiceAccount, jwt: &str) -> Result<Option<bool>, Failure> {
        match self.call(&account.path(), None, jwt).await? {
            (200, object) => Ok(Some(object["metadata"]["uid"] == account.uid)),
            (404, _) => Ok(Some(false)),
            (401 | 403, _) => Ok(None),
            (code, _) => Err(unexpected(code, &account.path())),
        }
    }

    /// Returns the annotations of a service account.
    pub async fn annotations(
        &self,
        account: &ServiceAccount,
        jwt: &str,
    ) -> Result<BTreeMap<String, String>, Failure> {
        self.metadata(&account.path(), "annotations", jwt).await
    }

    /// Returns the labels of a namespace.
    pub async fn labels(&self, namespace: &str, jwt: &str) -> Result<BTreeMap<String, String>, Failure> {
        self.metadata(&format!("api/v1/namespaces/{}", escape_path(namespace)), "labels", jwt).await
    }

    async fn metadata(
        &self,
        path: &str,
        field: &str,
        jwt: &str,
    ) -> Result<BTreeMap<String, String>, Failure> {
        match self.call(path, None, jwt).await? {
            (200, object) => {
                let pairs = object["metadata"][field].as_object().into_iter().flatten();
                Ok(pairs
                    .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
                    .collect())
            }
            (401 | 403 | 404, answer) => {
                Err(Failure::new("token_reviewer", format!("cannot get {path}: {}", answer["message"])))
            }
            (code, _) => Err(unexpected(code, path)),
        }
    }

    /// Posts `body`, or gets `path`. Without a reviewer's token, the client's own `jwt` authenticates.
    async fn call(&self, path: &str, body: Option<Bytes>, jwt: &str) -> Result<(u16, Value), Failure> {
        let (config, reviewer) = (&self.config, self.reviewer_token().await);
        let bearer =
            Zeroizing::new(format!("Bearer {}", if reviewer.is_empty() { jwt } else { reviewer.trim() }));
        let headers = [(header::AUTHORIZATION, bearer.as_str()), (header::CONTENT_TYPE, "application/json")];
        let (method, url) = (if body.is_some() { "POST" } else { "GET" }, format!("{}/{path}", config.url()));
        let response = self.http().await?.send(method, &url, &headers, body).await;
        let response = response.map_err(|error| Failure::new(API_SERVER, error.to_string()))?;
        let status = response.status.as_u16();
        let answer = json::parse(&response.body).ok().filter(Value::is_object);
        Ok((status, answer.ok_or_else(|| unexpected(status, path))?))
    }

    /// Returns the token of the reviewer. Empty if there is none.
    async fn reviewer_token(&self) -> Zeroizing<String> {
        let config = &self.config;
        Zeroizing::new(match config.token_reviewer_jwt.is_empty() && !config.disable_local_ca_jwt {
            true => tokio::fs::read_to_string(POD_TOKEN_FILE).await.unwrap_or_default(),
            false => config.token_reviewer_jwt.expose().to_owned(),
        })
    }

    /// Returns the client for the current CA.
    async fn http(&self) -> Result<Arc<HttpClient>, Failure> {
        let ca_pem = match self.config.uses_local_ca() {
            true => tokio::fs::read_to_string(LOCAL_CA).await,
            false => Ok(self.config.kubernetes_ca_cert.clone()),
        };
        let ca_pem =
            ca_pem.map_err(|error| Failure::new(API_SERVER, format!("cannot read {LOCAL_CA}: {error}")))?;
        let mut http = self.http.lock();
        http.take_if(|(trusted, _)| *trusted != ca_pem);
        Ok(Arc::clone(&http.get_or_insert_with(|| (ca_pem.clone(), Arc::new(HttpClient::new(&ca_pem)))).1))
    }
}

impl ServiceAccount {
    fn path(&self) -> String {
        format!(
            "api/v1/namespaces/{}/serviceaccounts/{}",
            escape_path(&self.namespace),
            escape_path(&self.name)
        )
    }
}

impl fmt::Display for ServiceAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl Failure {
    /// Creates the failure of a check.
    pub fn new(check: &'static str, reason: impl Into<String>) -> Self {
        Self { check, reason: reason.into() }
    }

    /// Whether the API server has said nothing about the service account or its token.
    pub fn is_inconclusive(&self) -> bool {
        matches!(self.check, API_SERVER | "token_reviewer")
    }

    /// Returns the error for the client: 503 if it should retry, otherwise `refusal(check)`.
    pub fn into_error(self, refusal: impl FnOnce(&str) -> ApiError) -> ApiError {
        match self.check {
            API_SERVER => ApiError::Busy(
                "the API server of Kubernetes does not answer; the log has the cause".to_owned(),
            ),
            check => refusal(check),
        }
    }
}

fn unexpected(status: u16, path: &str) -> Failure {
    Failure::new(API_SERVER, format!("unexpected answer with the status {status} for {path}"))
}
