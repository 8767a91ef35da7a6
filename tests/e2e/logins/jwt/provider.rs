//! Keys that sign tokens, and a provider whose answers a test decides.

use std::{collections::BTreeMap, sync::Arc};

use aws_lc_rs::{
    encoding::{AsDer, PublicKeyX509Der},
    rand::SystemRandom,
    rsa::KeySize,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair, RsaPublicKeyComponents},
};
use axum::{
    Router,
    extract::State,
    http::{HeaderMap, StatusCode, Uri},
    response::{IntoResponse, Redirect, Response},
};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::with;

pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

enum Pair {
    Rsa(RsaKeyPair),
    Ec(EcdsaKeyPair, &'static str),
    Ed(Ed25519KeyPair),
}

/// A key for one algorithm.
pub struct Signer {
    algorithm: &'static str,
    id: String,
    pair: Pair,
}

impl Signer {
    pub fn new(algorithm: &'static str, id: &str) -> Self {
        let ec = |kind, curve| Pair::Ec(EcdsaKeyPair::generate(kind).unwrap(), curve);
        let pair = match algorithm {
            "ES256" => ec(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, "P-256"),
            "ES384" => ec(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, "P-384"),
            "ES512" => ec(&signature::ECDSA_P521_SHA512_FIXED_SIGNING, "P-521"),
            "EdDSA" => Pair::Ed(Ed25519KeyPair::generate().unwrap()),
            _ => Pair::Rsa(RsaKeyPair::generate(KeySize::Rsa2048).unwrap()),
        };
        Self { algorithm, id: id.to_owned(), pair }
    }

    pub fn pem(&self) -> String {
        let der: PublicKeyX509Der<'_> = match &self.pair {
            Pair::Rsa(pair) => pair.public_key().as_der().unwrap(),
            Pair::Ec(pair, _) => pair.public_key().as_der().unwrap(),
            Pair::Ed(pair) => pair.public_key().as_der().unwrap(),
        };
        format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", STANDARD.encode(der.as_ref()))
    }

    pub fn jwk(&self) -> Value {
        let key = match &self.pair {
            Pair::Rsa(pair) => {
                let RsaPublicKeyComponents::<Vec<u8>> { n, e } = pair.public_key().into();
                json!({ "kty": "RSA", "n": encode(n), "e": encode(e) })
            }
            Pair::Ec(pair, curve) => {
                let point = &pair.public_key().as_ref()[1..];
                let (x, y) = point.split_at(point.len() / 2);
                json!({ "kty": "EC", "crv": curve, "x": encode(x), "y": encode(y) })
            }
            Pair::Ed(pair) => json!({ "kty": "OKP", "crv": "Ed25519", "x": encode(pair.public_key()) }),
        };
        with(key, json!({ "kid": self.id, "alg": self.algorithm, "use": "sig" }))
    }

    pub fn sign(&self, claims: &Value) -> String {
        self.sign_with_header(json!({}), claims)
    }

    pub fn sign_with_header(&self, changes: Value, claims: &Value) -> String {
        let header = with(json!({ "alg": self.algorithm, "kid": self.id }), changes);
        let text = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        let signature = match &self.pair {
            Pair::Rsa(pair) => {
                let padding = match self.algorithm {
                    "RS256" => &signature::RSA_PKCS1_SHA256,
                    "RS384" => &signature::RSA_PKCS1_SHA384,
                    "RS512" => &signature::RSA_PKCS1_SHA512,
                    "PS256" => &signature::RSA_PSS_SHA256,
                    "PS384" => &signature::RSA_PSS_SHA384,
                    _ => &signature::RSA_PSS_SHA512,
                };
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(padding, &SystemRandom::new(), text.as_bytes(), &mut signature).unwrap();
                encode(signature)
            }
            Pair::Ec(pair, _) => encode(pair.sign(&SystemRandom::new(), text.as_bytes()).unwrap()),
            Pair::Ed(pair) => encode(pair.sign(text.as_bytes())),
        };
        format!("{text}.{signature}")
    }
}

/// How the provider answers at a path.
#[derive(Clone)]
pub enum Answer {
    Json(u16, Value),
    Redirect(String),
    Never,
    /// The first answer for requests with the header `Authorization`, and the second for others.
    ByAuthorization(Box<[Answer; 2]>),
}

#[derive(Default)]
struct Shared {
    answers: BTreeMap<String, Answer>,
    /// The path of each request, and its headers and body as text.
    requests: Vec<(String, String)>,
}

/// A provider on plain HTTP. It ends with the runtime of its test.
pub struct Provider {
    pub url: String,
    shared: Arc<Mutex<Shared>>,
}

impl Provider {
    pub async fn start(signers: &[&Signer]) -> Self {
        let listener = TcpListener::bind(keystead_chaos::ports::free().unwrap()).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let provider = Self { url: url.clone(), shared: Arc::default() };
        let router = Router::new().fallback(respond).with_state(Arc::clone(&provider.shared));
        tokio::spawn(axum::serve(listener, router).into_future());
        let document = json!({
            "issuer": url, "jwks_uri": format!("{url}/keys"), "authorization_endpoint": format!("{url}/auth"),
            "token_endpoint": format!("{url}/token"), "userinfo_endpoint": format!("{url}/userinfo"),
            "device_authorization_endpoint": format!("{url}/device"),
        });
        provider.answer("/.well-known/openid-configuration", Answer::Json(200, document));
        provider.publish(signers);
        provider
    }

    pub fn answer(&self, path: &str, answer: Answer) {
        self.shared.lock().answers.insert(path.to_owned(), answer);
    }

    pub fn publish(&self, signers: &[&Signer]) {
        let keys: Vec<Value> = signers.iter().map(|signer| signer.jwk()).collect();
        self.answer("/keys", Answer::Json(200, json!({ "keys": keys })));
    }

    pub fn keys_url(&self) -> String {
        format!("{}/keys", self.url)
    }

    /// Returns the requests whose path begins with `prefix`.
    pub fn requests(&self, prefix: &str) -> Vec<String> {
        let shared = self.shared.lock();
        shared
            .requests
            .iter()
            .filter(|(path, _)| path.starts_with(prefix))
            .map(|(_, text)| text.clone())
            .collect()
    }
}

async fn respond(
    State(shared): State<Arc<Mutex<Shared>>>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Response {
    shared.lock().requests.push((uri.path().to_owned(), format!("{headers:?} {body}")));
    let mut answer = shared.lock().answers.get(uri.path()).cloned();
    if let Some(Answer::ByAuthorization(both)) = answer {
        answer = Some(both[usize::from(!headers.contains_key("authorization"))].clone());
    }
    match answer {
        Some(Answer::Json(status, body)) => {
            (StatusCode::from_u16(status).unwrap(), body.to_string()).into_response()
        }
        Some(Answer::Redirect(url)) => Redirect::temporary(&url).into_response(),
        Some(Answer::Never) => std::future::pending().await,
        None | Some(Answer::ByAuthorization(_)) => StatusCode::NOT_FOUND.into_response(),
    }
}
