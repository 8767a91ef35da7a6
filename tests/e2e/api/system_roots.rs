//! Connections to other servers trust the roots of the system, as those of programs in Go do.

use std::{fs, path::Path, process::Command};

use crate::common::{BINARY, one_node};

#[tokio::test]
async fn variables_name_the_roots_of_the_system() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let directory = cluster.directory().join("roots");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("corp"), cluster.pki().ca_pem()).unwrap();
    fs::write(directory.join("notes.txt"), "no certificate").unwrap();
    let is_trusted = |file: &Path, directories: &str| {
        let mut command = Command::new(BINARY);
        command.env_clear().env("SSL_CERT_FILE", file).env("SSL_CERT_DIR", directories);
        let output = command.args(["status", "-address", &cluster.at(0).url()]).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() || errors.contains("unknown authority"), "{errors}");
        output.status.success()
    };
    assert!(!is_trusted(Path::new(""), ""));
    assert!(is_trusted(&directory.join("corp"), ""));
    assert!(is_trusted(&directory.join("notes.txt"), &format!("/nowhere:{}", directory.display())));
}
