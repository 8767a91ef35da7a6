//! Policies, tokens, auth methods and response wrapping.

use crate::common::ready_cluster;
use std::collections::HashMap;

use serde_json::json;
use vaultrs::{
    api::{
        ResponseWrapper,
        auth::{
            approle::requests::{GenerateNewSecretIDRequest, SetAppRoleRequest},
            userpass::requests::CreateUserRequest,
        },
        kv1::requests::GetSecretRequest,
        token::requests::{CreateTokenRequest, SetTokenRoleRequest},
    },
    auth::{approle, userpass},
    client::{Client, VaultClient},
    cubbyhole, kv1,
    sys::{auth, mount, policy, wrapping},
    token,
};

use super::{Side, refusal, sides};

/// Client with the same settings and another token.
fn client_with_token(of: &VaultClient, token: &str) -> VaultClient {
    let mut client = VaultClient::new(of.settings().clone()).unwrap();
    client.set_token(token);
    client
}

#[tokio::test]
async fn vaultrs_manages_policies_and_tokens() {
    let cluster = ready_cluster().await;
    for side in sides(&cluster).await {
        eprintln!("through the {}", side.name);
        mount::enable(&side.here, &format!("plain-{}", side.name), "kv", None).await.unwrap();
        policies_and_tokens(&side).await;
        token_roles(&side).await;
        machines(&side).await;
        people(&side).await;
        wrapped(&side).await;
    }
}

async fn policies_and_tokens(Side { name, here, there }: &Side) {
    let (at, reader) = (format!("plain-{name}"), format!("reader-{name}"));
    let text = format!("path \"{at}/a\" {{ capabilities = [\"read\"] }}");
    policy::set(here, &reader, &text).await.unwrap();
    assert_eq!(policy::read(there, &reader).await.unwrap().rules, text);
    assert!(policy::list(there).await.unwrap().policies.contains(&reader));
    assert_eq!(refusal(policy::set(here, "bad", "path \"x\" { capabilities = [\"reed\"] }").await).0, 400);

    let data = HashMap::from([("n", "1")]);
    let read = HashMap::from([("n".to_owned(), "1".to_owned())]);
    kv1::set(here, &at, "a", &data).await.unwrap();
    let mut wanted = CreateTokenRequest::builder();
    wanted.policies(vec![reader.clone()]).ttl("1h").meta(HashMap::from([("who".into(), "a".into())]));
    let made = token::new(here, Some(&mut wanted)).await.unwrap();
    assert_eq!((made.policies, made.lease_duration), (vec!["default".to_owned(), reader.clone()], 3_600));
    let own = client_with_token(there, &made.client_token);
    assert_eq!(kv1::get::<HashMap<String, String>>(&own, &at, "a").await.unwrap(), read);
    let denied = (403, "1 error occurred:\n\t* permission denied\n\n".to_owned());
    assert_eq!(refusal(kv1::set(&own, &at, "a", &data).await), denied);
    assert_eq!(refusal(policy::list(&own).await), denied);
    cubbyhole::set(&own, "cubbyhole", "mine", &data).await.unwrap();
    let elsewhere = client_with_token(here, &made.client_token);
    let mine: HashMap<String, String> = cubbyhole::get(&elsewhere, "cubbyhole", "mine").await.unwrap();
    assert_eq!(mine, read);
    assert_eq!(refusal(cubbyhole::get::<HashMap<String, String>>(here, "cubbyhole", "mine").await).0, 404);

    let seen = token::lookup_accessor(there, &made.accessor).await.unwrap();
    assert_eq!((seen.id.as_str(), &seen.meta.unwrap()["who"][..]), ("", "a"));
    assert_eq!(token::renew_self(&own, Some("2h")).await.unwrap().lease_duration, 7_200);
    assert_eq!(token::renew_accessor(here, &made.accessor, Some("3h")).await.unwrap().lease_duration, 10_800);
    token::revoke_accessor(here, &made.accessor).await.unwrap();
    assert_eq!(refusal(token::lookup_self(&own).await).0, 403);
    policy::delete(here, &reader).await.unwrap();
    assert_eq!(refusal(policy::read(there, &reader).await).0, 404);
}

async fn token_roles(Side { name, here, there }: &Side) {
    let role = format!("role-{name}");
    let mut wanted = SetTokenRoleRequest::builder();
    wanted.allowed_policies(vec!["team".into()]).orphan(true).token_period("10m");
    token::role::set(here, &role, Some(&mut wanted)).await.unwrap();
    let seen = token::role::read(there, &role).await.unwrap();
    assert_eq!((seen.allowed_policies, seen.orphan, seen.token_period), (vec!["team".to_owned()], true, 600));
    assert!(token::role::list(there).await.unwrap().keys.contains(&role));
    let made = token::new_role(here, &role, None).await.unwrap();
    assert_eq!((made.policies, made.orphan), (vec!["default".to_owned(), "team".to_owned()], true));
    token::revoke(here, &made.client_token).await.unwrap();
    assert_eq!(refusal(token::lookup(there, &made.client_token).await).0, 403);
    token::role::delete(here, &role).await.unwrap();
    assert_eq!(refusal(token::new_role(here, &role, None).await), (400, format!("unknown role {role}")));
}

async fn machines(Side { name, here, there }: &Side) {
    let at = format!("machines-{name}");
    auth::enable(here, &at, "approle", None).await.unwrap();
    assert_eq!(auth::list(there).await.unwrap()[&format!("{at}/")].mount_type, "approle");
    let mut wanted = SetAppRoleRequest::builder();
    wanted.token_policies(vec!["team".into()]).token_ttl("1h").secret_id_num_uses(1_u64);
    approle::role::set(here, &at, "app", Some(&mut wanted)).await.unwrap();
    let seen = approle::role::read(there, &at, "app").await.unwrap();
    assert_eq!((seen.token_ttl, seen.secret_id_num_uses, seen.bind_secret_id), (3_600, 1, true));
    let role_id = approle::role::read_id(there, &at, "app").await.unwrap().role_id;
    let mut wanted = GenerateNewSecretIDRequest::builder();
    wanted.metadata(json!({ "tag": "x" }).to_string());
    let secret = approle::role::secret::generate(here, &at, "app", Some(&mut wanted)).await.unwrap();
    assert_eq!(
        approle::role::secret::list(there, &at, "app").await.unwrap().keys,
        [secret.secret_id_accessor.as_str()]
    );
    let stranger = client_with_token(there, "");
    let login = approle::login(&stranger, &at, &role_id, &secret.secret_id).await.unwrap();
    assert_eq!(login.metadata.unwrap()["tag"], "x");
    let own = client_with_token(here, &login.client_token);
    assert_eq!(token::lookup_self(&own).await.unwrap().path, format!("auth/{at}/login"));
    let again = refusal(approle::login(&stranger, &at, &role_id, &secret.secret_id).await);
    assert_eq!(again, (400, "invalid role or secret ID".to_owned()));
    auth::disable(here, &at).await.unwrap();
    assert_eq!(refusal(token::lookup_self(&own).await).0, 403, "disabling a method revokes its tokens");
}

async fn people(Side { name, here, there }: &Side) {
    let at = format!("people-{name}");
    auth::enable(here, &at, "userpass", None).await.unwrap();
    let mut wanted = CreateUserRequest::builder();
    wanted.token_policies(vec!["team".into()]);
    userpass::user::set(here, &at, "ana", "right", Some(&mut wanted)).await.unwrap();
    assert_eq!(userpass::user::list(there, &at).await.unwrap().keys, ["ana"]);
    assert_eq!(userpass::user::read(there, &at, "ana").await.unwrap().token_policies, ["team"]);
    let stranger = client_with_token(there, "");
    let login = userpass::login(&stranger, &at, "ana", "right").await.unwrap();
    assert_eq!(login.policies, ["default", "team"]);
    let wrong = refusal(userpass::login(&stranger, &at, "ana", "wrong").await);
    assert_eq!(wrong, (400, "invalid username or password".to_owned()));
    userpass::user::update_password(here, &at, "ana", "new").await.unwrap();
    assert_eq!(refusal(userpass::login(&stranger, &at, "ana", "right").await).0, 400);
    userpass::login(&stranger, &at, "ana", "new").await.unwrap();
    userpass::user::delete(here, &at, "ana").await.unwrap();
    assert_eq!(refusal(userpass::login(&stranger, &at, "ana", "new").await).0, 400);
}

async fn wrapped(Side { name, here, there }: &Side) {
    let at = format!("plain-{name}");
    let secret = GetSecretRequest::builder().mount(&at).path("a").build().unwrap();
    let wrapped = secret.wrap(here).await.unwrap();
    assert_eq!((wrapped.info.ttl, &wrapped.info.creation_path), (600, &format!("{at}/a")));
    assert_eq!(wrapped.lookup(there).await.unwrap().creation_ttl, 600);
    let token = wrapped.info.token.as_str();
    let data: HashMap<String, String> = wrapping::unwrap(there, Some(token)).await.unwrap();
    assert_eq!(data["n"], "1");
    let again = wrapping::unwrap::<HashMap<String, String>>(here, Some(token)).await;
    assert_eq!(refusal(again), (400, "wrapping token is not valid or does not exist".to_owned()));
}
