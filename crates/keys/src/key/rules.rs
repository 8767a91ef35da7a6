//! Which version of a key an operation uses, if the state, type and usage of the key allow it.

use std::ops::RangeInclusive;

use crate::{Ciphertext, Error, ExportKind, Key, Usage, Versioned, ciphertext::NO_PREFIX, error::ensure};

const TOO_OLD: &str = "ciphertext or signature version is disallowed by policy (too old)";

impl Key {
    /// Returns the version that encrypts. A request for 0 gets the latest one.
    pub fn version_to_encrypt(&self, requested: i64) -> Result<u32, Error> {
        self.check_cipher("encryption")?;
        self.version_to_produce("encryption", requested)
    }

    /// Returns the version that decrypts `ciphertext`.
    pub fn version_to_decrypt(&self, ciphertext: &Ciphertext) -> Result<u32, Error> {
        self.check_cipher("decryption")?;
        let is_foreign = ciphertext.key_id().is_some_and(|id| id != self.id);
        match ciphertext.version() {
            number if self.usable_versions().contains(&number) => Ok(number),
            // The random bytes of a ciphertext from KES can look like the header of an envelope.
            _ if is_foreign => Ok(self.min_decryption_version),
            _ if ciphertext.is_unversioned() => Err(Error::ciphertext(NO_PREFIX)),
            number if number > self.latest_version => {
                Err(Error::ciphertext("invalid ciphertext: version is too new"))
            }
            _ => Err(Error::ciphertext(TOO_OLD)),
        }
    }

    /// Returns the version that signs. A request for 0 gets the latest one.
    pub fn version_to_sign(&self, requested: i64) -> Result<u32, Error> {
        self.check_signer()?;
        self.version_to_produce("signing", requested)
    }

    /// Returns the version that verifies `signature`.
    pub fn version_to_verify(&self, signature: &Versioned<'_>) -> Result<u32, Error> {
        self.check_signer()?;
        ensure!(signature.version() <= self.latest_version, "invalid signature: version is too new");
        ensure!(signature.version() >= self.min_decryption_version, "{TOO_OLD}");
        Ok(signature.version())
    }

    /// Returns the version that generates an HMAC. A request for 0 gets the latest one.
    pub fn version_to_hmac(&self, requested: i64) -> Result<u32, Error> {
        self.check_use(Usage::GenerateVerifyMac)?;
        let (latest, minimum) = (self.latest_version, self.min_encryption_version);
        ensure!(
            requested == 0 || minimum == 0 || requested >= minimum.into(),
            "cannot generate HMAC: version is too old (disallowed by policy)"
        );
        ensure!(requested >= 0, "key version does not exist (cannot be negative)");
        ensure!(requested <= latest.into(), "key version does not exist; latest key version is {latest}");
        self.usable_version(requested)
    }

    /// Returns the version that verifies `hmac`.
    pub fn version_to_verify_hmac(&self, hmac: &Versioned<'_>) -> Result<u32, Error> {
        self.check_use(Usage::GenerateVerifyMac)?;
        ensure!(hmac.version() <= self.latest_version, "invalid HMAC: version is too new");
        ensure!(
            hmac.version() >= self.min_decryption_version,
            "cannot verify HMAC: version is too old (disallowed by policy)"
        );
        Ok(hmac.version())
    }

    /// Returns the versions to export. `requested` is empty for all, `latest`, `3` or `v3`.
    ///
    /// Public keys and certificates can always be exported.
    pub fn versions_to_export(
        &self,
        kind: ExportKind,
        requested: &str,
    ) -> Result<RangeInclusive<u32>, Error> {
        if !matches!(kind, ExportKind::PublicKey | ExportKind::CertificateChain) {
            ensure!(self.exportable, "private key material is not exportable");
            self.check_enabled()?;
        }
        let (encrypts, signs) = (self.key_type.supports_encryption(), self.key_type.supports_signing());
        let refusal = match kind {
            ExportKind::EncryptionKey if !encrypts => "encryption not supported for the key",
            ExportKind::SigningKey if !signs => "signing not supported for the key",
            ExportKind::CertificateChain if !signs => {
                "certificate chain not supported for keys that do not support signing"
            }
            _ => return self.select_versions(requested),
        };
        Err(Error::WrongUsage(refusal.to_owned()))
    }

    /// Returns the versions to wrap for another key. `requested` is as in [`Key::versions_to_export`].
    pub fn versions_to_wrap(&self, requested: &str) -> Result<RangeInclusive<u32>, Error> {
        ensure!(self.exportable, "key is not exportable");
        self.check_enabled()?;
        self.select_versions(requested)
    }

    /// Returns the version that signs a certificate request or gets a certificate chain.
    pub fn version_to_certify(&self, requested: i64) -> Result<u32, Error> {
        if !self.key_type.supports_signing() {
            return Err(Error::WrongUsage(format!("key type '{}' does not support signing", self.key_type)));
        }
        self.check_use(Usage::SignVerify)?;
        ensure!(!self.is_derived(), "operation not supported on keys with derivation enabled");
        self.usable_version(requested)
    }

    fn check_cipher(&self, operation: &str) -> Result<(), Error> {
        if !self.key_type.supports_encryption() {
            let key_type = self.key_type;
            return Err(Error::WrongUsage(format!(
                "message {operation} not supported for key type {key_type}"
            )));
        }
        self.check_use(Usage::EncryptDecrypt)
    }

    fn check_signer(&self) -> Result<(), Error> {
        if !self.key_type.supports_signing() {
            return Err(Error::WrongUsage(format!("key type {} does not support signing", self.key_type)));
        }
        self.check_use(Usage::SignVerify)
    }

    fn check_use(&self, needed: Usage) -> Result<(), Error> {
        self.check_enabled()?;
        match self.usage {
            Some(usage) if usage != needed => Err(Error::WrongUsage(format!(
                "key {} has the usage {usage}; this operation needs a key for {needed}",
                self.name
            ))),
            _ => Ok(()),
        }
    }

    fn version_to_produce(&self, operation: &str, requested: i64) -> Result<u32, Error> {
        ensure!(requested >= 0, "requested version for {operation} is negative");
        ensure!(
            requested <= self.latest_version.into(),
            "requested version for {operation} is higher than the latest key version"
        );
        ensure!(
            requested == 0 || requested >= self.min_encryption_version.into(),
            "requested version for {operation} is less than the minimum encryption key version"
        );
        self.usable_version(requested)
    }

    fn usable_version(&self, requested: i64) -> Result<u32, Error> {
        match u32::try_from(requested) {
            Ok(0) => Ok(self.latest_version),
            Ok(number) if self.usable_versions().contains(&number) => Ok(number),
            _ => Err(Error::invalid("no such key version")),
        }
    }

    fn select_versions(&self, requested: &str) -> Result<RangeInclusive<u32>, Error> {
        let number: i64 = match requested {
            "" => return Ok(self.usable_versions()),
            "latest" => self.latest_version.into(),
            _ => {
                let digits = requested.strip_prefix('v').unwrap_or(requested);
                digits.parse().map_err(|_| Error::invalid("invalid key version"))?
            }
        };
        ensure!(
            number >= self.min_decryption_version.into(),
            "version for export is below minimum decryption version"
        );
        let number = self
            .usable_version(number)
            .map_err(|_| Error::invalid("version does not exist or cannot be found"))?;
        Ok(number..=number)
    }
}
