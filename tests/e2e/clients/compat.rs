//! Comparison of Keystead with HashiCorp Vault. `tests/compat/compare.py` explains it.

use std::process::Command;

use crate::databases::server::{Database, Kind};

/// Version of Vault for which `tests/compat/accepted.txt` lists the accepted differences.
const VERSION: &str = "v2.0.1";

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn the_vault_client_sees_only_accepted_differences() {
    let vault = crate::common::vault_program();
    let version = Command::new(&vault).arg("version").output().unwrap().stdout;
    let version = String::from_utf8_lossy(&version);
    assert!(
        version.split([' ', ',']).any(|word| word.trim() == VERSION),
        "{} is {version}; set KEYSTEAD_TESTS_VAULT to Vault {VERSION}",
        vault.display()
    );
    let (postgres, mariadb) = tokio::join!(Database::start(Kind::Postgres), Database::start(Kind::MariaDb));
    let (Some(postgres), Some(mariadb)) = (postgres, mariadb) else { return };
    let clients = format!("{}:{}", postgres.programs().display(), mariadb.programs().display());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/compare.py");
    let output = Command::new("python3")
        .args([script, "--keystead", crate::common::BINARY, "--vault"])
        .arg(vault)
        .env("PATH", format!("{clients}:{}", std::env::var("PATH").unwrap()))
        .env("PGURL_HOSTPORT", postgres.address.to_string())
        .env("MYSQL_HOSTPORT", mariadb.address.to_string())
        .output()
        .unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{printed}{errors}");
}

/// Runs a script of `tests/compat` that starts both servers itself.
fn compare(script: &str, arguments: &[String]) {
    let script = format!("{}/tests/compat/{script}", env!("CARGO_MANIFEST_DIR"));
    let mut command = Command::new("python3");
    command.args(["-B", &script, "--keystead", crate::common::BINARY]).args(arguments);
    let output = command.arg("--vault").arg(crate::common::vault_program()).output().unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{printed}{errors}");
}

#[test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
fn each_form_of_a_value_means_what_it_means_in_vault() {
    compare("input_forms.py", &[]);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault, PostgreSQL and MariaDB"]
async fn old_csrs_and_parameters_of_urls_work_as_in_vault() {
    let (postgres, mariadb) = tokio::join!(Database::start(Kind::Postgres), Database::start(Kind::MariaDb));
    let (Some(postgres), Some(mariadb)) = (postgres, mariadb) else { return };
    compare("foreign_formats.py", &[postgres.address.to_string(), mariadb.address.to_string()]);
}
