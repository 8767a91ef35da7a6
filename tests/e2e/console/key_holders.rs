//! The pages that need no login: init and unseal.

use std::time::Duration;

use keystead_chaos::wait;
use serde_json::json;

use super::{Browser, assert_page, hidden_field, with_console};
use crate::common::{one_node, three_nodes};

#[tokio::test]
async fn init_shows_keys_that_unseal() {
    let cluster = with_console(one_node()).start().await.unwrap();
    let mut browser = Browser::at(cluster.at(0));
    assert_eq!(browser.get("/ui/unseal").await.header("location"), Some("/ui/init"));
    assert_page(&browser.post("/ui/init", &[("shares", "2"), ("threshold", "3")]).await, 400, "threshold");

    let form = [("shares", "3"), ("threshold", "2")];
    let page = browser.post("/ui/init", &form).await.text();
    let values =
        page.split("<pre id=\"key-").skip(1).map(|rest| rest.split(['>', '<']).nth(1).unwrap().to_owned());
    let values: Vec<_> = values.collect();
    assert_eq!(values.len(), 4, "three keys and the root token: {page}");
    assert_page(&browser.post("/ui/init", &form).await, 400, "already initialized");

    assert_page(
        &browser.post("/ui/check-key", &[("key", &format!("{} {}", &values[1][..9], &values[1][9..]))]).await,
        200,
        "It is unseal key 2",
    );
    cluster.at(0).unseal(&values[..2]).await.unwrap();
}

#[tokio::test]
async fn first_ceremony_shows_the_nodes_that_wait() {
    let cluster = with_console(three_nodes()).start().await.unwrap();
    let client = cluster.at(0).client().without_token();
    let shares = json!({ "secret_shares": 2, "secret_threshold": 2 });
    let init = client.call("PUT", "sys/init", Some(&shares)).await.unwrap().ok().unwrap().json();
    let wait_for = async |browser: &Browser, url: &str, text: &str| {
        let shows = || async {
            let page = browser.get(url).await.text();
            if page.contains(text) { Ok(page) } else { Err(page) }
        };
        wait::until(text, Duration::from_secs(30), shows).await.unwrap()
    };
    let page = wait_for(&Browser::at(cluster.at(1)), "/ui/init", "This node waits for its cluster").await;
    assert!(!page.contains("<form"), "{page}");

    let (mut holder, link) = (Browser::at(cluster.at(0)), format!("{}/ui/unseal", cluster.at(2).url()));
    for key in init["keys_base64"].as_array().unwrap() {
        holder.post("/ui/unseal", &[("key", key.as_str().unwrap())]).await;
        let page = wait_for(&holder, "/ui/unseal?key=accepted", &link).await;
        assert!(page.contains("Do not leave yet") && !page.contains("You can leave"), "{page}");
    }
    assert!(!Browser::at(cluster.at(0)).get("/ui/unseal").await.text().contains(&link));
    wait_for(&holder, "/ui/unseal", "This node is unsealed").await;
    let root = Browser::logged_in(cluster.at(0), init["root_token"].as_str().unwrap()).await;
    wait_for(&root, "/ui/cluster", &format!("The new node {} waits to join", cluster.at(1).url())).await;
}

#[tokio::test]
async fn one_ceremony_unseals_all_nodes() {
    let cluster = with_console(three_nodes()).ready().await.unwrap();
    cluster.kill_together(&[0, 1, 2]).unwrap();
    for node in cluster.nodes() {
        node.start().await.unwrap();
    }
    let (shares, other_address) = (cluster.shares(), cluster.at(1).url());
    let mut holder = Browser::at(cluster.at(0));
    for outcome in ["key=accepted", "key=repeated"] {
        let entered = holder.post("/ui/unseal", &[("key", &shares[0])]).await;
        assert!(entered.header("location").unwrap().ends_with(outcome));
    }
    assert_page(&holder.get("/ui/unseal").await, 200, &other_address);
    let visitor = Browser::at(cluster.at(0)).get("/ui/unseal").await;
    assert_page(&visitor, 200, "<b>1 of 3</b>");
    assert!(!visitor.text().contains(&other_address));

    // A load balancer sends the form of the first node to the second one.
    let form = [("key", shares[1].as_str()), ("node", &hidden_field(&visitor, "node"))];
    let misrouted = holder.moved_to(cluster.at(1)).post("/ui/unseal", &form).await;
    assert_page(&misrouted, 400, "Your key was not used");
    assert_page(&misrouted, 400, "all key holders continue at");
    assert_eq!(cluster.at(1).seal_status().await.unwrap()["progress"], 0);

    holder.post("/ui/unseal", &form).await;
    let nonce = hidden_field(&holder.post("/ui/unseal", &[("key", &shares[2])]).await, "nonce");
    wait::until("the list of the other nodes", Duration::from_secs(60), || async {
        let page =
            holder.clone().post("/ui/unseal/nodes", &[("nonce", &nonce), ("action", "list")]).await.text();
        if page.contains("Unseal these nodes") { Ok(()) } else { Err(page) }
    })
    .await
    .unwrap();
    assert_eq!(cluster.at(1).seal_status().await.unwrap()["sealed"], true, "before the confirmation");
    holder.post("/ui/unseal/nodes", &[("nonce", &nonce), ("action", "unseal")]).await;
    for node in cluster.nodes() {
        node.wait_for_health(&[200, 429], Duration::from_secs(30)).await.unwrap();
    }
}

#[tokio::test]
async fn login_page_names_a_lost_quorum() {
    let cluster = with_console(three_nodes()).ready().await.unwrap();
    let browser = Browser::at(cluster.at(0));
    let warns = || async {
        browser.get("/ui/login").await.text().contains("no login works").then_some(()).ok_or("no")
    };
    assert!(warns().await.is_err());
    cluster.kill_together(&[1, 2]).unwrap();
    wait::until("the warning", Duration::from_secs(60), warns).await.unwrap();
}

#[tokio::test]
async fn commands_in_warnings_are_shown_as_code() {
    let cluster = with_console(three_nodes()).start().await.unwrap();
    cluster.kill_together(&[0, 1]).unwrap();
    wait::until("the warning", Duration::from_secs(30), || async {
        let page = Browser::at(cluster.at(2)).get("/ui/init").await.text();
        if page.contains("Do not run <code>operator init</code> if") { Ok(()) } else { Err(page) }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn only_a_key_holder_learns_the_members() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let client = cluster.at(0).client().without_token();
    let ask = async |proof| client.call("PUT", "sys/unseal-status", Some(&proof)).await.unwrap();
    assert_eq!(ask(json!({})).await.status, 400);
    assert_eq!(ask(json!({ "key": "AAAA" })).await.status, 400);
    assert_eq!(ask(json!({ "ticket": "99999999999999.00" })).await.status, 403);
    let ticket = ask(json!({ "key": cluster.shares()[0] })).await.json();
    assert_eq!(ask(ticket).await.json()["nodes"][0]["state"], "unsealed");
}
