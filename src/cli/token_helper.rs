//! Stores the token of `login` for later commands.
//! It is in `~/.vault-token`, or the program of `token_helper` in `~/.vault` stores it.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use zeroize::Zeroizing;

use super::{environment::Environment, flags::hint};
use crate::{client::Token, config::hcl};

/// The only key that the configuration file of the command line supports.
const KEY: &str = "token_helper";

/// Where `login` stores the token: a file, or an external program (`token_helper`).
pub enum TokenHelper {
    /// A file with the token.
    File(PathBuf),
    /// A program.
    /// It prints the token if called with `get`, and reads it from stdin if called with `store`.
    Program(PathBuf),
}

impl TokenHelper {
    /// Selects the token helper: the program configured in `~/.vault`, or else `~/.vault-token`.
    /// `None` without `HOME`.
    ///
    /// # Errors
    /// If the configuration file exists and is invalid.
    pub fn from_environment(environment: &Environment) -> Result<Option<TokenHelper>, String> {
        let home = environment.home();
        let config = environment.non_empty("CONFIG_PATH").map(PathBuf::from);
        let config = config.or_else(|| home.as_ref().map(|home| home.join(".vault")));
        if let Some(program) = config.as_deref().map(read_config).transpose()?.flatten() {
            return Ok(Some(TokenHelper::Program(program)));
        }
        Ok(home.map(|home| TokenHelper::File(home.join(".vault-token"))))
    }

    /// Reads the stored token. `None` if there is none.
    ///
    /// # Errors
    /// If the file exists and cannot be read, or if the program fails.
    pub fn load(&self) -> Result<Option<Token>, String> {
        let text = match self {
            TokenHelper::File(path) => read(path)
                .map_err(|error| format!("error reading the token from {}: {error}", path.display()))?,
            TokenHelper::Program(program) => call(program, "get", b"")
                .map_err(|why| format!("failed to get token from token helper: {why}"))?,
        };
        let token = text.trim();
        Ok((!token.is_empty()).then(|| Token::new(token)))
    }

    /// Stores a token, which replaces an earlier one. Only its owner can read the file.
    ///
    /// # Errors
    /// If the file cannot be written, or if the program fails. An earlier token in a file is kept.
    pub fn store(&self, token: &Token) -> Result<(), String> {
        match self {
            TokenHelper::File(path) => {
                replace(path, token).map_err(|error| format!("{}: {error}", path.display()))
            }
            TokenHelper::Program(program) => call(program, "store", token.expose().as_bytes()).map(drop),
        }
    }
}

/// Returns the program in a configuration file, if the file exists.
fn read_config(path: &Path) -> Result<Option<PathBuf>, String> {
    let refused = |why: &dyn std::fmt::Display| {
        let path = path.display();
        format!(
            "failed to get token helper: error parsing config file at \"{path}\": {why}; ensure that the file is valid; \
             Ansible Vault is known to conflict with it"
        )
    };
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {
            return Ok(None);
        }
        Err(error) => return Err(refused(&error)),
    };
    let mut program = None;
    for item in
        hcl::parse(&text).map_err(|error| refused(&format!("line {}: {}", error.line, error.message)))?
    {
        if item.key != KEY {
            let why =
                format!("invalid key \"{}\" on line {}{}", item.key, item.line, hint("", &item.key, &[KEY]));
            return Err(refused(&why));
        }
        let hcl::Value::Scalar(named) = &item.value else {
            return Err(refused(&format!("{KEY} on line {} is not a string", item.line)));
        };
        program = Some(named.to_string()).filter(|named| !named.is_empty());
    }
    let Some(program) = program else { return Ok(None) };
    match fs::canonicalize(&program) {
        Ok(program) => Ok(Some(program)),
        Err(error) => Err(format!("failed to get token helper: {program}: {error}")),
    }
}

/// Runs a token helper, and returns its output.
fn call(program: &Path, operation: &str, input: &[u8]) -> Result<Zeroizing<String>, String> {
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", program.display());
    let child = Command::new(program)
        .arg(operation)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.map_err(|error| failed(&error))?;
    if let Some(mut stdin) = child.stdin.take() {
        match stdin.write_all(input) {
            // A program that does not read its input can succeed anyway. The exit code shows that.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(failed(&error)),
            _ => {}
        }
    }
    let output = child.wait_with_output().map_err(|error| failed(&error))?;
    let printed = Zeroizing::new(output.stdout);
    if !output.status.success() {
        return Err(format!("{:?}: {}", String::from_utf8_lossy(&output.stderr), output.status));
    }
    let text = std::str::from_utf8(&printed).map_err(|_| failed(&"its output is not valid UTF-8"))?;
    Ok(Zeroizing::new(text.to_owned()))
}

/// Reads a file. Returns an empty text if it does not exist.
fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    let mut text = Zeroizing::new(String::new());
    match fs::File::open(path) {
        Ok(mut file) => file.read_to_string(&mut text).map(|_| text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(text),
        Err(error) => Err(error),
    }
}

/// Replaces the token file atomically. The permissions of an earlier file are not kept.
fn replace(path: &Path, token: &Token) -> io::Result<()> {
    let temporary = path.with_file_name(format!(".vault-token.{}", std::process::id()));
    let written = write_new(&temporary, token).and_then(|()| fs::rename(&temporary, path));
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written
}

fn write_new(path: &Path, token: &Token) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(token.expose().as_bytes())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn token_file_is_readable_by_its_owner_only() {
        let home = tempfile::tempdir().unwrap();
        let environment = Environment::default().with("HOME", home.path());
        let helper = TokenHelper::from_environment(&environment).unwrap().unwrap();
        let path = home.path().join(".vault-token");
        assert!(helper.load().unwrap().is_none());
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();

        helper.store(&Token::new("s.new")).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "s.new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1);
        fs::write(&path, "s.hand\n").unwrap();
        assert_eq!(helper.load().unwrap().unwrap().expose(), "s.hand");
    }

    #[test]
    fn configured_program_stores_the_token() {
        let home = tempfile::tempdir().unwrap();
        let (program, kept) = (home.path().join("helper"), home.path().join("kept"));
        let script = format!(
            "#!/bin/sh\ncase $1 in get) cat {0};; store) cat > {0};; *) echo \"no $1\" >&2; exit 3;; esac\n",
            kept.display()
        );
        // Another process writes the script, because Linux does not execute a file that is open for
        // writing.
        let made = Command::new("sh")
            .args(["-c", "printf %s \"$1\" > \"$2\" && chmod 700 \"$2\"", "sh", &script])
            .arg(&program)
            .status();
        assert!(made.unwrap().success());
        let config = home.path().join("config");
        fs::write(&config, format!("token_helper = \"{}\"\n", program.display())).unwrap();
        let environment =
            Environment::default().with("HOME", home.path()).with("VAULT_CONFIG_PATH", config.as_os_str());
        let helper = TokenHelper::from_environment(&environment).unwrap().unwrap();
        assert!(helper.load().err().unwrap().contains("exit status: 1"), "there is no token yet");
        helper.store(&Token::new("s.new")).unwrap();
        assert_eq!(helper.load().unwrap().unwrap().expose(), "s.new");
        assert!(!home.path().join(".vault-token").exists());

        fs::write(&config, "tokn_helper = \"x\"\n").unwrap();
        let why = TokenHelper::from_environment(&environment).err().unwrap();
        assert!(
            why.contains("invalid key \"tokn_helper\" on line 1; did you mean \"token_helper\"?"),
            "{why}"
        );
    }
}
