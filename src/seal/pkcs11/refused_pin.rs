//! Records that a PKCS#11 token rejected a PIN, so that a restart loop cannot lock the token.
//!
//! The record is a text file in the data directory, one for each seal, with the token's serial
//! number and the time. Nothing in it depends on the PIN. Otherwise, anybody with a copy of the
//! disk could use it to test all PINs.
//!
//! So after a restart, no PIN at all is tried on that token until an operator permits it.
//! Only the process in which the PIN was rejected can recognize a corrected PIN.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use subtle::ConstantTimeEq;

use crate::barrier::Mac;
use crate::secret::{SecretString, random_array};

/// First line of a record.
const HEAD: &str = "keystead refused-pin 2";

/// Remembers that a PKCS#11 token rejected a seal's PIN, so that retries do not lock the token.
pub(super) struct RefusedPin {
    /// `None` for the HSM of transit keys.
    seal_name: Option<String>,
    /// Path of the record. `None` without a data directory.
    /// Then only this process remembers the PIN.
    path: Option<PathBuf>,
    /// Random key of this process for [`Marker::tag`].
    key: [u8; 32],
    marker: Mutex<Option<Marker>>,
}

/// The PIN that the token rejected in this process.
struct Marker {
    serial: String,
    tag: [u8; 32],
}

impl RefusedPin {
    /// Refers to the record of a seal in `data_dir`. `None` keeps it only in memory.
    pub(super) fn new(data_dir: Option<&Path>, seal_name: &str) -> Self {
        let path = data_dir.map(|dir| dir.join(format!("refused-pin-{seal_name}")));
        Self { seal_name: Some(seal_name.to_owned()), path, key: random_array(), marker: Mutex::new(None) }
    }

    /// Like [`new`](Self::new), for a `key_hsm` block. No seal has `@` in its name.
    pub(super) fn of_key_hsm(data_dir: Option<&Path>, name: &str) -> Self {
        Self { seal_name: None, ..Self::new(data_dir, &format!("key_hsm@{name}")) }
    }

    /// Whether the token may have rejected this PIN before, so that it must not be tried.
    /// `serial` is the token's serial number.
    ///
    /// # Errors
    /// If the record exists but cannot be read. Ignoring it would try the PIN at every start.
    pub(super) fn contains(&self, serial: &str, pin: &SecretString) -> io::Result<bool> {
        if let Some(marker) = self.marker.lock().as_ref().filter(|marker| marker.serial == serial) {
            return Ok(marker.tag.ct_eq(&self.tag_of(serial, pin)).into());
        }
        let Some(path) = &self.path else { return Ok(false) };
        match fs::read_to_string(path) {
            Ok(text) => {
                let mut lines = text.lines();
                // A record in another format may be about any token.
                Ok(lines.next() != Some(HEAD) || lines.next() == Some(&format!("serial {serial}")))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }

    /// Records that the token rejected this PIN. `serial` is the token's serial number.
    ///
    /// # Errors
    /// If the file cannot be written. This process still remembers the PIN.
    pub(super) fn record(&self, serial: &str, pin: &SecretString) -> io::Result<()> {
        let tag = self.tag_of(serial, pin);
        *self.marker.lock() = Some(Marker { serial: serial.to_owned(), tag });
        let Some(path) = &self.path else { return Ok(()) };
        let temporary = path.with_extension("new");
        let mut file =
            fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        let now_s = keystead_raft::wall_ms() / 1000;
        file.write_all(format!("{HEAD}\nserial {serial}\nunix time {now_s}\n").as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        // Without this, a power failure could undo the rename and cost one more attempt.
        fs::File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
    }

    /// Removes the record, after a successful login or at the operator's request.
    ///
    /// # Errors
    /// If the file exists and cannot be removed.
    pub(super) fn clear(&self) -> io::Result<()> {
        *self.marker.lock() = None;
        match self.path.as_ref().map(fs::remove_file) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the instructions for the operator to permit another login attempt.
    pub(super) fn remedy(&self) -> String {
        match (&self.path, &self.seal_name) {
            (Some(path), None) => format!(
                "correct the PIN and remove {}; restart a node whose configuration contained the wrong PIN",
                path.display()
            ),
            (Some(path), Some(seal_name)) => format!(
                "correct the PIN and run `keystead hsm status -config=... -seal={seal_name} -retry-pin` to try it once, or remove \
                 {}; restart a node whose configuration contained the wrong PIN",
                path.display()
            ),
            (None, _) => "correct the PIN".to_owned(),
        }
    }

    fn tag_of(&self, serial: &str, pin: &SecretString) -> [u8; 32] {
        let mac = Mac::new(&self.key, "keystead/v1/refused-pin");
        mac.field(serial.as_bytes()).field(pin.expose().as_bytes()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn no_pin_is_tried_after_a_restart_once_one_was_refused() {
        let directory = tempfile::tempdir().unwrap();
        let pin = |text: &str| SecretString::new(text.to_owned());
        let refused = RefusedPin::new(Some(directory.path()), "hsm");
        assert!(!refused.contains("s1", &pin("9999")).unwrap());
        refused.record("s1", &pin("9999")).unwrap();
        // The process that saw the refusal accepts another PIN. A new process accepts none.
        assert!(
            refused.contains("s1", &pin("9999")).unwrap() && !refused.contains("s1", &pin("1234")).unwrap()
        );
        let restarted = RefusedPin::new(Some(directory.path()), "hsm");
        assert!(
            restarted.contains("s1", &pin("9999")).unwrap()
                && restarted.contains("s1", &pin("1234")).unwrap()
        );
        assert!(!restarted.contains("s2", &pin("9999")).unwrap());
        assert!(!RefusedPin::new(Some(directory.path()), "other").contains("s1", &pin("9999")).unwrap());
        let path = directory.path().join("refused-pin-hsm");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        // Nothing in the file depends on the PIN.
        let text = fs::read_to_string(&path).unwrap();
        let time = text.strip_prefix("keystead refused-pin 2\nserial s1\nunix time ").unwrap();
        assert!(time.trim_end().parse::<u64>().is_ok(), "{text}");
        fs::write(&path, b"of another format").unwrap();
        assert!(
            restarted.contains("s2", &pin("9999")).unwrap(),
            "a record in another format is valid for every token"
        );
        restarted.clear().unwrap();
        restarted.clear().unwrap();
        fs::create_dir(&path).unwrap();
        assert!(restarted.contains("s1", &pin("1234")).is_err(), "an unreadable record is an error");
        fs::remove_dir(&path).unwrap();
        assert!(!restarted.contains("s1", &pin("9999")).unwrap());
    }

    #[test]
    fn without_data_directory_the_process_remembers() {
        let refused = RefusedPin::new(None, "hsm");
        let pin = SecretString::new("9999".to_owned());
        refused.record("s1", &pin).unwrap();
        assert!(refused.contains("s1", &pin).unwrap());
    }
}
