//! Runs sections of `docs/operations/` as they are printed, on the node n3 of a real cluster.

use std::{fs, path::Path, process::Stdio, time::Duration};

use keystead_chaos::{Cluster, wait};
use tokio::{io::AsyncWriteExt as _, process::Command};

use crate::common::{BINARY, ready_cluster};

const GUIDE: &str = concat!(
    include_str!("../../../docs/operations/nodes.md"),
    include_str!("../../../docs/operations/access.md")
);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Index of the node on which the commands are typed.
const NODE: usize = 2;

/// Returns the command lines of a section, each with its comment.
fn lines(section: &str) -> Vec<(&'static str, &'static str)> {
    let (_, text) = GUIDE.split_once(&format!("\n## {section}\n")).expect("the guide has this section");
    let lines = text.split("\n## ").next().unwrap().lines().filter_map(|line| line.strip_prefix("$ "));
    lines.map(|line| line.split_once(" # ").unwrap_or((line, ""))).collect()
}

/// Runs a command in a shell, and answers its question with `yes`.
async fn shell(cluster: &Cluster, command: &str) -> Result<String, String> {
    let node = cluster.at(NODE);
    let command = command
        .trim_start_matches("runuser -u keystead -- ")
        .replace("/etc/keystead/config.hcl", node.config_file().to_str().unwrap());
    let directory = Path::new(BINARY).parent().unwrap().display();
    let mut child = Command::new("sh")
        .args(["-ec", &command])
        .current_dir(cluster.directory())
        .env_clear()
        .env("PATH", format!("{directory}:/usr/bin:/bin"))
        .env("HOME", cluster.directory())
        .env("VAULT_ADDR", node.url())
        .env("VAULT_CACERT", cluster.pki().ca_file())
        .env("VAULT_TOKEN", &cluster.keys().root_token)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    // Most commands end without reading it.
    drop(child.stdin.take().unwrap().write_all(b"yes\n").await);
    let output = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await.expect(&command).unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(printed) } else { Err(format!("{command}: {printed}")) }
}

/// Runs the commands of a section, and returns the output of the last one.
///
/// The test plays systemd, the editor and the key holders.
async fn follow(cluster: &Cluster, section: &str) -> String {
    // An operator begins with a healthy cluster.
    for check in ["keystead operator safe-to-stop", "keystead operator raft verify"] {
        wait::until(check, TIMEOUT, || shell(cluster, check)).await.unwrap();
    }
    let node = cluster.at(NODE);
    let mut printed = None;
    for (line, comment) in lines(section) {
        for command in line.trim().split(" && ") {
            match command {
                "systemctl stop keystead" => assert!(node.stop().await.unwrap().success()),
                "systemctl start keystead" => node.start().await.unwrap(),
                "systemctl restart keystead" => {
                    assert!(node.stop().await.unwrap().success());
                    node.start().await.unwrap();
                }
                "keystead operator unseal" => cluster.unseal_until_joined(node).await.unwrap(),
                "editor /etc/keystead/config.hcl" => {
                    let (setting, _) = comment.split_once(" in the block storage").unwrap();
                    node.configure(|config| config.storage_lines.push(setting.to_owned()));
                    fs::write(node.config_file(), node.config().to_hcl()).unwrap();
                }
                _ => printed = Some(shell(cluster, command).await.unwrap()),
            }
        }
    }
    printed.expect("the section has commands")
}

#[tokio::test]
async fn the_commands_of_the_guide_work_as_printed() {
    let cluster = ready_cluster().await;
    let engine = follow(&cluster, "Change the engine of the Raft log").await;
    assert!(engine.contains("segments"), "{engine}");
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    for section in ["Restart or upgrade a node", "Check that all nodes have the same data", "Quotas"] {
        follow(&cluster, section).await;
    }
}
