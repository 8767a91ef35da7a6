//! The systemd unit, the Debian package and the container image.

use std::{
    os::unix::{fs::PermissionsExt as _, net::UnixDatagram},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use keystead_chaos::{skip, softhsm};
use rustix::process::Signal;

use crate::common::{BINARY, is_installed, one_node};

/// Exit code of a script that may not mount what it needs.
const NOT_PERMITTED: i32 = 77;
const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");
const UNIT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy_ha/systemd/keystead.service");

/// Waits for a message with a line that starts with `line`.
fn receive(socket: &UnixDatagram, line: &str) -> String {
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut buffer = [0; 4096];
    let mut received = Vec::new();
    while Instant::now() < deadline {
        let Ok(length) = socket.recv(&mut buffer) else { continue };
        let message = String::from_utf8(buffer[..length].to_vec()).unwrap();
        if message.lines().any(|found| found.starts_with(line)) {
            return message;
        }
        received.push(message);
    }
    panic!("no {line}, but {received:?}");
}

#[tokio::test]
async fn server_reports_its_state_to_systemd() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    // As systemd starts it.
    let program = directory.path().join("keystead");
    let script = format!(
        "#!/bin/sh\nNOTIFY_SOCKET={} WATCHDOG_USEC=3000000 WATCHDOG_PID=$$ exec {BINARY} \"$@\"\n",
        path.display()
    );
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o700)).unwrap();

    let start = one_node().configure(move |_, config| config.binary = Some(program.clone())).start();
    let mut cluster = Box::pin(start).await.unwrap();
    let ready = receive(&socket, "READY=1");
    assert!(ready.contains("STATUS=not initialized"), "{ready}");
    cluster.init(0).await.unwrap();
    receive(&socket, "STATUS=sealed");
    cluster.unseal_all().await.unwrap();
    receive(&socket, "STATUS=active");
    receive(&socket, "WATCHDOG=1");
    cluster.at(0).signal(Signal::HUP).unwrap();
    let reloading = receive(&socket, "RELOADING=1");
    assert!(reloading.contains("MONOTONIC_USEC="), "{reloading}");
    receive(&socket, "READY=1");
    assert!(cluster.at(0).stop().await.unwrap().success());
    receive(&socket, "STOPPING=1");
}

#[test]
fn systemd_unit_is_hardened() {
    let Some(output) = output(Command::new("systemd-analyze").args([
        "security",
        "--offline=true",
        "--threshold=20",
        "--no-pager",
        UNIT,
    ])) else {
        return skip("systemd-analyze is not installed (apt-get install systemd)");
    };
    // The threshold is 2.0.
    assert!(output.0, "{}", output.1);
}

#[test]
#[ignore = "tests/run --all: needs cargo-deb and systemd-nspawn"]
fn debian_package_runs_under_systemd() {
    if !output(Command::new("unshare").args(["--user", "true"])).is_some_and(|output| output.0) {
        return skip("user namespaces cannot be created, which the unit needs");
    }
    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().join("target");
    // cargo-deb does not package debug builds, so this one takes the place of an optimised one.
    std::fs::create_dir_all(target.join("dist")).unwrap();
    std::os::unix::fs::symlink(BINARY, target.join("dist/keystead")).unwrap();
    let package = directory.path().join("keystead.deb");
    let mut command = Command::new("cargo-deb");
    command
        .args(["deb", "--no-build", "--no-strip", "--fast", "-Zgz", "--compress-system", "--output"])
        .arg(&package);
    let Some(made) = output(command.current_dir(REPOSITORY).env("CARGO_TARGET_DIR", &target)) else {
        return skip("cargo-deb is not installed (cargo install --locked cargo-deb)");
    };
    assert!(made.0, "{}", made.1);
    run_isolated(
        include_str!("debian_package.sh"),
        directory.path(),
        &[("systemd-nspawn", "systemd-container"), ("dpkg", "dpkg"), ("ip", "iproute2")],
        &[&package, Path::new(REPOSITORY)],
    );
}

#[test]
#[ignore = "tests/run --all: needs buildah"]
fn container_image_serves_and_loads_hsm_modules() {
    let directory = tempfile::tempdir().unwrap();
    let module = softhsm::module().unwrap_or(Path::new(""));
    let arguments = [Path::new(BINARY), Path::new(REPOSITORY), module];
    let programs = [("buildah", "buildah"), ("dpkg", "dpkg"), ("ip", "iproute2")];
    run_isolated(include_str!("image.sh"), directory.path(), &programs, &arguments);
}

/// Runs a script as root with its own mounts, network and processes.
/// All of them are gone when it ends. Skips the test if that is not permitted or a program is
/// missing.
fn run_isolated(script: &str, directory: &Path, programs: &[(&str, &str)], arguments: &[&Path]) {
    if !programs.iter().all(|(program, package)| is_installed(program, package)) {
        return;
    }
    let unshare = ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
    if !output(Command::new("unshare").args(unshare).arg("true")).is_some_and(|output| output.0) {
        return skip("namespaces cannot be created, which needs root");
    }
    let mut command = Command::new("unshare");
    command.args(unshare).args(["bash", "-euxc", script, "bash"]).args(arguments).current_dir(directory);
    // Variables such as VAULT_ADDR would change what the script does.
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", directory);
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    match output.status.code() {
        Some(0) => {}
        Some(NOT_PERMITTED) => {
            skip(&format!("a mount is not permitted here: {}", text.lines().last().unwrap()))
        }
        _ => panic!("{text}"),
    }
}

/// Runs a program and returns whether it succeeded, and its output. `None` if it does not exist.
fn output(command: &mut Command) -> Option<(bool, String)> {
    let output = command.output().ok()?;
    let text = [output.stdout, output.stderr].concat();
    Some((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}
