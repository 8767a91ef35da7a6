//! Runs the commands of `docs/tutorial.md` in one shell, and compares what they print with the page.
//!
//! Only the port differs from the page. A line `...` stands for any lines.

use std::{fs, path::Path, process::Command, time::Duration};

use keystead_chaos::{Process, ports, wait};

use crate::common::{
    BINARY,
    guide::{self, matches, steps},
    is_installed, venv_program,
};

const TIMEOUT: Duration = Duration::from_secs(120);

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

    guide::check(&steps, |script| shell("terminal", script)).await;
}
