//! Runs the commands of a guide in one shell, and compares what they print with the guide.
//!
//! In the output that a guide shows, `...` stands for any text.

use std::{path::Path, process::Command, time::Duration};

use keystead_chaos::{Cluster, Process};

use super::BINARY;

const SEPARATOR: &str = "END-OF-STEP";

/// Returns each command in the `console` blocks with its output.
pub fn steps(page: &str) -> Vec<(String, String)> {
    let blocks = page.split("```console").skip(1).map(|rest| rest.split_once("\n```").unwrap().0);
    let step = |text: &str| {
        let lines: Vec<_> = text.lines().collect();
        let has_document = lines[0].contains("<<");
        let is_last = |line: &&str| if has_document { *line == "EOF" } else { !line.ends_with('\\') };
        let (command, output) = lines.split_at(lines.iter().position(is_last).unwrap() + 1);
        (command.join("\n"), output.join("\n"))
    };
    blocks.flat_map(|block| block.split("\n$ ").skip(1)).map(step).collect()
}

/// Whether a command has printed what the guide shows.
pub fn matches(expected: &str, printed: &str) -> bool {
    let Some((start, rest)) = expected.split_once("...") else { return expected.trim() == printed.trim() };
    let after = printed.trim().strip_prefix(start.trim());
    after
        .is_some_and(|after| (0..=after.len()).filter_map(|at| after.get(at..)).any(|end| matches(rest, end)))
}

/// Runs the steps with the shell that `start` starts for a script, and checks each of them.
pub async fn check(steps: &[(String, String)], start: impl FnOnce(&str) -> Process) {
    let script: Vec<_> = steps.iter().map(|(command, _)| format!("{command}\necho {SEPARATOR} $?")).collect();
    let terminal = start(&script.join("\n"));
    terminal.wait(Duration::from_secs(120)).await.unwrap();
    let log = terminal.log();
    let mut rest = log.as_str();
    for (command, expected) in steps {
        let (printed, after) = rest.split_once(SEPARATOR).expect(rest);
        let (code, after) = after.split_once('\n').unwrap();
        assert!(matches(expected, printed), "$ {command}\n--- expected\n{expected}\n--- printed\n{printed}");
        assert_eq!(code != " 0", expected.starts_with("Error"), "$ {command}\n{printed}");
        rest = after;
    }
}

/// Starts a script in the directory of a cluster, with the root token for its first node.
pub fn shell(cluster: &Cluster, script: &str) -> Process {
    let (mut command, directory) = (Command::new("sh"), Path::new(BINARY).parent().unwrap().display());
    command
        .args(["-c", script])
        .current_dir(cluster.directory())
        .env_clear()
        .env("PATH", format!("{directory}:{}", std::env::var("PATH").unwrap()))
        .env("HOME", cluster.directory())
        .env("VAULT_ADDR", cluster.at(0).url())
        .env("VAULT_CACERT", cluster.pki().ca_file())
        .env("VAULT_TOKEN", &cluster.keys().root_token);
    let log = cluster.directory().join(format!("shell-{:08x}.log", crc32fast::hash(script.as_bytes())));
    Process::start("shell", command, &log).unwrap()
}

/// Runs a script like [`shell`], and returns its output. Each command must succeed.
pub async fn run(cluster: &Cluster, script: &str) -> String {
    let process = shell(cluster, &format!("set -e\n{script}"));
    assert!(process.wait(Duration::from_secs(180)).await.unwrap().success(), "{script}\n{}", process.log());
    process.log()
}
