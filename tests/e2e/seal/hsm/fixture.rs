//! SoftHSM tokens in a temporary directory, and a PKCS#11 module that can inject faults.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use keystead::config::{Pkcs11Config, SecretSource, WrapMechanism};
use keystead::seal::Pkcs11Seal;
use keystead::secret::SecretString;
use keystead_chaos::{skip, softhsm, softhsm::Tokens};
use tempfile::TempDir;

/// The binary under test, which also contains the helper process.
pub const BINARY: &str = env!("CARGO_BIN_EXE_keystead");

pub use keystead_chaos::softhsm::PIN;

/// SoftHSM tokens, and a script that starts the `keystead` helper process with access to them.
pub struct Fixture {
    pub directory: TempDir,
    tokens: Tokens,
    pub module: PathBuf,
}

impl Fixture {
    /// Creates the token "zone-a". Skips the test and returns `None` if SoftHSM is not installed.
    pub fn new() -> Option<Fixture> {
        let Some(module) = softhsm::module() else {
            skip("SoftHSM is not installed (apt-get install softhsm2)");
            return None;
        };
        let directory = tempfile::tempdir().unwrap();
        let tokens = Tokens::new(directory.path()).unwrap();
        let fixture = Fixture { directory, tokens, module: module.to_owned() };
        fs::create_dir(fixture.path("data")).unwrap();
        let script = format!("#!/bin/sh\n{}exec {BINARY} \"$@\"\n", fixture.exports(module));
        fs::write(fixture.path("helper"), script).unwrap();
        fs::set_permissions(fixture.path("helper"), fs::Permissions::from_mode(0o755)).unwrap();
        fixture.token("zone-a");
        Some(fixture)
    }

    fn variables(&self, softhsm: &Path) -> [(&'static str, String); 4] {
        let path = |name: &str| self.path(name).display().to_string();
        [
            ("SOFTHSM2_CONF", path("softhsm2.conf")),
            ("FORWARD_MODULE", softhsm.display().to_string()),
            ("FORWARD_CONTROL", path("control")),
            ("FORWARD_LOG", path("log")),
        ]
    }

    fn exports(&self, softhsm: &Path) -> String {
        self.variables(softhsm).map(|(name, value)| format!("export {name}={value}\n")).concat()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces the module by one that forwards all calls to SoftHSM and can inject faults.
    pub fn with_fault_injection(mut self) -> Fixture {
        self.module = build_forwarding_module();
        self
    }

    /// Sets the faults that the forwarding module injects from now on.
    pub fn set_faults(&self, lines: &str) {
        fs::write(self.path("control.new"), lines).unwrap();
        fs::rename(self.path("control.new"), self.path("control")).unwrap();
    }

    /// Number of logins through the forwarding module.
    pub fn logins(&self) -> usize {
        fs::read_to_string(self.path("log")).map_or(0, |log| log.lines().count())
    }

    /// Adds a token and returns its serial number.
    pub fn token(&self, label: &str) -> String {
        let before = self.token_directories();
        self.tokens.add(label).unwrap();
        let mut new = self.token_directories();
        new.retain(|directory| !before.contains(directory));
        let name = new[0].file_name().unwrap().to_string_lossy().replace('-', "");
        name[name.len() - 16..].to_owned()
    }

    /// Reinitializes a token. The label and the PIN stay the same, the keys are deleted.
    pub fn reinitialize(&self, label: &str) {
        let slots = self.run(Command::new("softhsm2-util").arg("--show-slots"));
        let slots = String::from_utf8_lossy(&slots.stdout).into_owned();
        let numbered = slots.lines().scan(None, |slot, line| {
            *slot = line.strip_prefix("Slot ").or(*slot);
            Some((*slot, line.trim()))
        });
        let mut of_label =
            numbered.filter(|(_, line)| line.strip_prefix("Label:").map(str::trim) == Some(label));
        let slot = of_label.next().unwrap().0.unwrap().trim().to_owned();
        let made = self.run(Command::new("softhsm2-util").args([
            "--init-token",
            "--slot",
            &slot,
            "--label",
            label,
            "--pin",
            PIN,
            "--so-pin",
            softhsm::SO_PIN,
        ]));
        assert!(made.status.success(), "{made:?}");
    }

    /// Key files of all tokens.
    pub fn key_files(&self) -> Vec<PathBuf> {
        let all = self.token_directories().into_iter().flat_map(|token| fs::read_dir(token).unwrap());
        let all = all.map(|entry| entry.unwrap().path());
        let is_key = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            name.ends_with(".object") && name != "token.object"
        };
        all.filter(is_key).collect()
    }

    pub fn token_directories(&self) -> Vec<PathBuf> {
        fs::read_dir(self.tokens.store()).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    /// Runs a program with the SoftHSM configuration.
    pub fn run(&self, command: &mut Command) -> Output {
        self.configure(command).output().unwrap()
    }

    /// Adds the SoftHSM configuration to a command.
    pub fn configure<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command.envs(self.variables(softhsm::module().unwrap()))
    }

    /// Runs `keystead hsm COMMAND` on token "zone-a".
    pub fn hsm(&self, command: &str, more: &[&str]) -> Output {
        fs::write(self.path("pin"), PIN).unwrap();
        let module = format!("-lib={}", self.module.display());
        let pin = format!("-pin-file={}", self.path("pin").display());
        self.run(Command::new(BINARY).args(["hsm", command, &module, "-token-label=zone-a", &pin]).args(more))
    }

    pub fn config(&self) -> Pkcs11Config {
        Pkcs11Config {
            lib: self.module.clone(),
            slot: None,
            token_label: Some("zone-a".to_owned()),
            serial: None,
            pin: SecretSource::Text(SecretString::new(PIN.to_owned())),
            key_label: "keystead".to_owned(),
            key_id: None,
            mechanism: None,
            oaep_hash: None,
            generate_key: true,
            force_rw_session: false,
            hmac_key_label: None,
            hmac_key_id: None,
            timeout: Duration::from_secs(5),
        }
    }

    /// A newly started seal with the default configuration, changed by `change`.
    pub fn seal(&self, change: impl FnOnce(&mut Pkcs11Config)) -> Pkcs11Seal {
        let mut config = self.config();
        change(&mut config);
        Pkcs11Seal::new("hsm", config, Some(&self.path("data")), self.path("helper"))
    }

    pub fn seal_by(&self, mechanism: WrapMechanism) -> Pkcs11Seal {
        self.seal(|config| config.mechanism = Some(mechanism))
    }
}

/// Path of the forwarding module. The first test that needs it compiles it.
fn build_forwarding_module() -> PathBuf {
    // Under `cargo test`, tests are threads that would write to the same file.
    static COMPILING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _compiling = COMPILING.lock();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/seal/hsm/forward.c");
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let module = directory.join("forward.so");
    let modified = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    if modified(&module) < modified(&source) {
        let new = directory.join(format!("forward.{}", std::process::id()));
        let compiled = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-Wall", "-o"])
            .args([&new, &source])
            .args(["-ldl", "-lpthread"])
            .output()
            .unwrap();
        assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
        fs::rename(new, &module).unwrap();
    }
    module
}
