//! Runs the commands of `docs/tutorial.md` in one shell, and compares what they print with the page.
//!
//! Only the port differs from the page. A line `...` stands for any lines.

use std::{fs, path::Path, process::Command, time::Duration};

use keystead_chaos::{Process, ports, wait};

use crate::common::{BINARY, is_installed, venv_program};

const TIMEOUT: Duration = Duration::from_secs(120);
const SEPARATOR: &str = "END-OF-STEP";

/// Returns each command in the `console` blocks with its output.
fn steps(page: &str) -> Vec<(String, String)> {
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

fn matches(expected: &str, printed: &str) -> bool {
    let Some((start, rest)) = expected.split_once("...") else { return expected.trim() == printed.trim() };
    let after = printed.trim().strip_prefix(start.trim());
    after
        .is_some_and(|after| (0..=after.len()).filter_map(|at| after.get(at..)).any(|end| matches(rest, end)))
}

#[tokio::test]
async fn commands_print_what_the_tutorial_shows() {
    let Some(python) = venv_program("python3").filter(|_| is_installed("curl", "curl")) else { return };
    let (home, address) = (tempfile::tempdir().unwrap(), ports::free_row(1, 2).unwrap().to_string());
    let [bin, venv] = [Path::new(BINARY), &python].map(|program| program.parent().unwrap().display());
    let shell = |name: &str, script: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(home.path()).env_clear();
        command
            .env("PATH", format!("{bin}:{venv}:/usr/bin:/bin"))
            .env("HOME", home.path())
            .env("TMPDIR", home.path());
        Process::start(name, command, &home.path().join(format!("{name}.log"))).unwrap()
    };
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/tutorial.md")).unwrap();
    let mut steps = steps(&page.replace("127.0.0.1:8200", &address));

    let (start, banner) = steps.remove(0);
    let server = shell("server", &format!("exec {start} -dev-listen-address={address}"));
    let ready = || matches(&banner, &server.log()).then_some(()).ok_or_else(|| server.log());
    wait::until_now("the development server", TIMEOUT, ready).await.unwrap();

    let script: Vec<_> = steps.iter().map(|(command, _)| format!("{command}\necho {SEPARATOR} $?")).collect();
    let terminal = shell("terminal", &script.join("\n"));
    terminal.wait(TIMEOUT).await.unwrap();
    let log = terminal.log();
    let mut rest = log.as_str();
    for (command, expected) in &steps {
        let (printed, after) = rest.split_once(SEPARATOR).expect(rest);
        let (code, after) = after.split_once('\n').unwrap();
        assert!(matches(expected, printed), "$ {command}\n--- expected\n{expected}\n--- printed\n{printed}");
        assert_eq!(code != " 0", expected.starts_with("Error"), "$ {command}\n{printed}");
        rest = after;
    }
}
