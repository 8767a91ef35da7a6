//! SoftHSM, a software HSM for tests.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::error::{Error, Result};

/// User PIN of all SoftHSM tokens in tests.
pub const PIN: &str = "1234";
/// Security officer PIN of all SoftHSM tokens in tests.
pub const SO_PIN: &str = "87654321";

/// Usual locations of the PKCS#11 module.
const MODULES: [&str; 3] = [
    "/usr/lib/softhsm/libsofthsm2.so",
    "/usr/lib64/pkcs11/libsofthsm2.so",
    "/usr/lib64/softhsm/libsofthsm2.so",
];

/// Returns the path of SoftHSM's PKCS#11 module if SoftHSM is installed.
pub fn module() -> Option<&'static Path> {
    MODULES.into_iter().map(Path::new).find(|path| path.exists())
}

/// A SoftHSM token store in a directory, with its configuration file.
pub struct Tokens {
    directory: PathBuf,
}

impl Tokens {
    /// Creates an empty token store in an existing directory.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn new(directory: &Path) -> Result<Self> {
        let tokens = Self { directory: directory.to_owned() };
        fs::create_dir(tokens.store()).map_err(Error::io("creating the token store"))?;
        let conf =
            format!("directories.tokendir = {}\nobjectstore.backend = file\n", tokens.store().display());
        fs::write(tokens.conf(), conf).map_err(Error::io("writing SoftHSM's configuration"))?;
        Ok(tokens)
    }

    /// Returns the directory that contains the tokens.
    pub fn store(&self) -> PathBuf {
        self.directory.join("tokens")
    }

    /// Returns the path of SoftHSM's configuration file, for `SOFTHSM2_CONF`.
    pub fn conf(&self) -> PathBuf {
        self.directory.join("softhsm2.conf")
    }

    /// Creates a SoftHSM token with the user PIN [`PIN`].
    ///
    /// # Errors
    /// [`Error::Broken`] with the message of `softhsm2-util`.
    pub fn add(&self, label: &str) -> Result<()> {
        let made = Command::new("softhsm2-util")
            .env("SOFTHSM2_CONF", self.conf())
            .args(["--init-token", "--free", "--label", label, "--pin", PIN, "--so-pin", SO_PIN])
            .output()
            .map_err(Error::io("running softhsm2-util"))?;
        if made.status.success() {
            Ok(())
        } else {
            Err(Error::Broken(format!("softhsm2-util: {}", String::from_utf8_lossy(&made.stderr).trim())))
        }
    }
}
