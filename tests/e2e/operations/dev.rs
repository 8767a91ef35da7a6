//! `server -dev`: a working vault or cluster from one command.

use crate::common::time_limit;
use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use keystead_chaos::{Cli, Process, ports, wait};
use rustix::process::Signal;

/// A development server with its home directory and start time.
struct Dev {
    process: Process,
    home: tempfile::TempDir,
    took: Duration,
}

impl Dev {
    async fn start(args: &[&str], ready: &str) -> Dev {
        let home = tempfile::tempdir().unwrap();
        let mut command = Command::new(crate::common::BINARY);
        command.args(["server", "-dev"]).args(args).env_clear().env("HOME", home.path());
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("TMPDIR", home.path());
        let begun = Instant::now();
        let process = Process::start("server -dev", command, &home.path().join("printed")).unwrap();
        wait::until_now("the server to be ready", Duration::from_secs(30), || {
            process.check_running().map_err(|error| error.to_string())?;
            let printed = process.log();
            if printed.contains(ready) { Ok(()) } else { Err(printed) }
        })
        .await
        .unwrap();
        Dev { process, home, took: begun.elapsed() }
    }

    /// The value of each `export NAME='value'` line, which users paste into a shell.
    fn exports(&self) -> Vec<(String, String)> {
        let text = self.process.log();
        let line = |line: &str| {
            let (name, value) = line.trim_start().strip_prefix("export ")?.split_once('=')?;
            Some((name.to_owned(), value.trim().trim_matches(['\'', '"']).to_owned()))
        };
        text.lines().filter_map(line).collect()
    }

    fn export(&self, name: &str) -> String {
        let exports = self.exports();
        let found = exports.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone());
        found.unwrap_or_else(|| panic!("no export of {name} in:\n{}", self.process.log()))
    }

    fn labelled(&self, label: &str) -> Vec<String> {
        let text = self.process.log();
        text.lines().filter_map(|line| Some(line.split_once(label)?.1.trim().to_owned())).collect()
    }

    fn cli(&self) -> Cli {
        self.exports()
            .into_iter()
            .fold(Cli::new(Path::new(crate::common::BINARY), self.home.path()), |cli, (name, value)| {
                cli.with(&name, value)
            })
    }
}

/// Ids of the processes whose parent is `pid`.
fn children(pid: u32) -> Vec<u32> {
    let parent = |entry: &std::fs::DirEntry| -> Option<u32> {
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
    };
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    all.filter(|entry| parent(entry) == Some(pid))
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

#[tokio::test]
async fn dev_nodes_3_starts_a_working_cluster() {
    let first = ports::free_row(3, 2).unwrap();
    let dev = Dev::start(&["-dev-nodes=3", &format!("-dev-listen-address={first}")], "Root Token:").await;
    // A release build must be ready within three seconds.
    assert!(dev.took < time_limit(Duration::from_secs(3)), "ready after {:?}", dev.took);
    assert_eq!(
        dev.labelled("Unseal Key ").len().max(dev.labelled("Unseal Key:").len()),
        5,
        "{}",
        dev.process.log()
    );

    let nodes: Vec<u32> = (0..3).map(|n| u32::from(first.port() + 2 * n)).collect();
    let printed = dev.process.log();
    for port in &nodes {
        assert!(printed.contains(&format!("127.0.0.1:{port}")), "{printed}");
    }
    let pids = children(dev.process.pid());
    assert_eq!(pids.len(), 3, "three real processes");
    for pid in &pids {
        assert!(printed.contains(&pid.to_string()), "process {pid} in:\n{printed}");
    }

    let cli = dev.cli();
    let put = cli.run(&["kv", "put", "secret/app/db", "password=s3cr3t"]).await.unwrap();
    assert_eq!(put.code, 0, "{}", put.stderr);
    for port in &nodes {
        let other = cli.clone().with("VAULT_ADDR", format!("https://127.0.0.1:{port}"));
        let got = other.run(&["kv", "get", "-field=password", "secret/app/db"]).await.unwrap();
        assert_eq!((got.code, got.stdout.trim_end()), (0, "s3cr3t"), "{}", got.stderr);
    }
    let peers = cli.run(&["operator", "raft", "list-peers"]).await.unwrap();
    assert_eq!(peers.stdout.lines().filter(|line| line.contains(" yes ")).count(), 3, "{}", peers.stdout);

    // The demonstration of the README: the printed variables and the console outlive the first node.
    assert_eq!(dev.labelled("Web console:"), [format!("https://127.0.0.1:{}/ui/", nodes[1])]);
    let pid = dev.labelled(", pid ")[0].trim_end_matches(')').to_owned();
    assert!(Command::new("sh").args(["-c", &format!("kill -9 {pid}")]).status().unwrap().success());
    let put = cli.run(&["kv", "put", "secret/app/db", "password=still-here"]).await.unwrap();
    assert_eq!(put.code, 0, "{}", put.stderr);

    // Ctrl-C at a terminal signals the whole process group. Signalling only the parent must be
    // enough.
    dev.process.signal(Signal::INT).unwrap();
    let status = dev.process.wait(Duration::from_secs(20)).await.unwrap();
    assert_eq!(status.code(), Some(0), "{}", dev.process.log());
    wait::until_now("the children to be gone", Duration::from_secs(5), || {
        let left: Vec<_> =
            pids.iter().filter(|pid| Path::new(&format!("/proc/{pid}/exe")).exists()).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn dev_nodes_exit_with_their_parent() {
    let first = ports::free_row(3, 2).unwrap();
    let dev = Dev::start(&["-dev-nodes=3", &format!("-dev-listen-address={first}")], "Root Token:").await;
    let pids = children(dev.process.pid());
    assert_eq!(pids.len(), 3);
    dev.process.kill();
    wait::until_now("the children to be gone", Duration::from_secs(15), || {
        let left: Vec<_> =
            pids.iter().filter(|pid| Path::new(&format!("/proc/{pid}/exe")).exists()).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_single_dev_server_behaves_like_vaults() {
    let address = ports::free_row(1, 2).unwrap();
    let args = ["-dev-root-token-id=myroot", &format!("-dev-listen-address={address}")];
    let dev = Dev::start(&args, "Root Token:").await;
    assert_eq!(dev.export("VAULT_ADDR"), format!("http://{address}"));
    assert_eq!(dev.labelled("Root Token:"), ["myroot"]);
    assert_eq!(dev.labelled("Unseal Key:").len(), 1);
    let helper = dev.home.path().join(".vault-token");
    assert_eq!(std::fs::read_to_string(&helper).unwrap(), "myroot");
    assert_eq!(
        std::os::unix::fs::PermissionsExt::mode(&helper.metadata().unwrap().permissions()) & 0o777,
        0o600
    );

    // The token comes from the token helper file.
    let put = dev.cli().run(&["kv", "put", "secret/a", "b=c"]).await.unwrap();
    assert_eq!(put.code, 0, "{}", put.stderr);
    let mounts = dev.cli().run(&["secrets", "list"]).await.unwrap().stdout;
    assert!(mounts.contains("key/value secret storage"), "{mounts}");

    dev.process.signal(Signal::TERM).unwrap();
    let status = dev.process.wait(Duration::from_secs(20)).await.unwrap();
    assert_eq!(status.code(), Some(0), "{}", dev.process.log());
    let left: Vec<_> = std::fs::read_dir(dev.home.path())
        .unwrap()
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| !name.starts_with('.') && name != "printed")
        .collect();
    assert!(left.is_empty(), "the server removes its temporary data: {left:?}");
}

/// Runs a HashiCorp `vault` command that must succeed and returns its output.
fn vault(program: &Path, dev: &Dev, token: &str, args: &[&str]) -> String {
    let mut command = Command::new(program);
    command.args(args).env_clear().env("HOME", dev.home.path()).env("VAULT_TOKEN", token);
    let done = command.env("VAULT_ADDR", dev.export("VAULT_ADDR")).output().unwrap();
    let printed = String::from_utf8_lossy(&done.stdout).trim().to_owned();
    assert!(done.status.success(), "vault {args:?}: {printed}{}", String::from_utf8_lossy(&done.stderr));
    printed
}

async fn dev_for_vault() -> (std::path::PathBuf, Dev) {
    let program = crate::common::vault_program();
    let listen = format!("-dev-listen-address={}", ports::free_row(1, 2).unwrap());
    let dev = Dev::start(&["-dev-root-token-id=root", &listen], "Root Token:").await;
    vault(&program, &dev, "root", &["kv", "put", "secret/app", "a=1"]);
    (program, dev)
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn vault_agent_logs_in_again_when_its_token_is_revoked() {
    let (program, dev) = dev_for_vault().await;
    let vault = |args: &[&str]| vault(&program, &dev, "root", args);
    let file = |name: &str| dev.home.path().join(name);
    std::fs::write(file("app.hcl"), "path \"secret/data/app\" { capabilities = [\"read\"] }").unwrap();
    vault(&["policy", "write", "app", &file("app.hcl").display().to_string()]);
    vault(&["auth", "enable", "approle"]);
    vault(&["write", "auth/approle/role/app", "token_policies=app"]);
    let role_id = vault(&["read", "-field=role_id", "auth/approle/role/app/role-id"]);
    std::fs::write(file("role-id"), role_id).unwrap();
    let secret_id = vault(&["write", "-f", "-field=secret_id", "auth/approle/role/app/secret-id"]);
    std::fs::write(file("secret-id"), secret_id).unwrap();
    let config = format!(
        r#"vault {{ address = "{address}" }}
auto_auth {{
  method "approle" {{
    config = {{
      role_id_file_path                   = "{home}/role-id"
      secret_id_file_path                 = "{home}/secret-id"
      remove_secret_id_file_after_reading = false
    }}
  }}
  sink "file" {{ config = {{ path = "{home}/agent-token" }} }}
}}
template_config {{ static_secret_render_interval = "1s" }}
template {{
  contents    = "{{{{ with secret \"secret/data/app\" }}}}{{{{ .Data.data.a }}}}{{{{ end }}}}"
  destination = "{home}/rendered"
}}
"#,
        address = dev.export("VAULT_ADDR"),
        home = dev.home.path().display(),
    );
    std::fs::write(file("agent.hcl"), config).unwrap();
    let mut command = Command::new(&program);
    command.arg("agent").arg(format!("-config={}", file("agent.hcl").display()));
    command.env_clear().env("HOME", dev.home.path()).env("TMPDIR", dev.home.path());
    let agent = Process::start("vault agent", command, &file("agent.log")).unwrap();

    let token_after = async |before: &str| {
        wait::until_now("the agent to log in", Duration::from_secs(60), || {
            let token = std::fs::read_to_string(file("agent-token")).unwrap_or_default();
            let rendered = std::fs::read_to_string(file("rendered")).unwrap_or_default();
            if !token.is_empty() && token != before && rendered == "1" { Ok(token) } else { Err(agent.log()) }
        })
        .await
        .unwrap()
    };
    let first = token_after("").await;
    vault(&["token", "revoke", &first]);
    let second = token_after(&first).await;
    vault(&["token", "lookup", &second]);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn vault_kv_works_with_tokens_of_few_uses() {
    let (program, dev) = dev_for_vault().await;
    for (uses, args) in [
        (1, &["kv", "get", "-field=a", "secret/app"][..]),
        (1, &["kv", "put", "secret/app", "a=2"]),
        (2, &["kv", "patch", "-method=rw", "secret/app", "b=3"]),
        (1, &["kv", "patch", "-method=patch", "secret/app", "b=4"]),
        (1, &["kv", "list", "secret"]),
        (1, &["kv", "metadata", "get", "secret/app"]),
        (1, &["kv", "metadata", "put", "-max-versions=9", "secret/app"]),
        (1, &["kv", "delete", "secret/app"]),
        (1, &["kv", "undelete", "-versions=4", "secret/app"]),
        (3, &["kv", "rollback", "-version=1", "secret/app"]),
        (1, &["kv", "destroy", "-versions=1", "secret/app"]),
        (1, &["kv", "metadata", "delete", "secret/app"]),
    ] {
        let limit = format!("-use-limit={uses}");
        let create = ["token", "create", "-field=token", "-policy=root", &limit];
        let token = vault(&program, &dev, "root", &create);
        vault(&program, &dev, &token, args);
    }
}

#[tokio::test]
async fn dev_servers_listen_on_all_addresses() {
    for nodes in ["-dev-nodes=1", "-dev-nodes=3"] {
        let port = ports::free_row(3, 2).unwrap().port();
        let dev = Dev::start(&[nodes, &format!("-dev-listen-address=0.0.0.0:{port}")], "Root Token:").await;
        let put = dev.cli().run(&["kv", "put", "secret/a", "b=c"]).await.unwrap();
        assert_eq!(put.code, 0, "{put:?}");
        std::net::TcpStream::connect(("127.0.0.2", port)).unwrap();
    }
}
