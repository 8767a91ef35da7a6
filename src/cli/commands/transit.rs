//! `transit`: imports key material into a transit secrets engine.
//!
//! Messages and exit codes are those of Vault: 1 for a wrong argument, 2 if the key cannot be
//! wrapped, 3 for an error of the server.

use serde_json::Value;

use crate::cli::{Command, Error, Invocation, NoFlags, Outcome, RequestError, Session, data};

/// Definitions of `transit` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "transit",
        synopsis: "Imports keys into a transit secrets engine",
        about: "Imports keys into a transit secrets engine. `{program} key` manages them.",
        ..Command::DEFAULT
    },
    Command {
        name: "transit import",
        synopsis: "Imports key material as a new key",
        arguments: "[options] PATH KEY [K=V...]",
        about: "Encrypts key material with the wrapping key of the engine, and imports it as the key at PATH. \
                KEY is base64, or @ and the name of a file with base64: the bytes of a symmetric key, or a \
                private key as PKCS #8 DER. The pairs are the fields of the endpoint PATH/import.\n\n    \
                $ {program} transit import transit/keys/legacy @key.b64 type=rsa-2048",
        takes_pairs: true,
        run: Some(&NoFlags(|invocation| import(invocation, "import"))),
        ..Command::DEFAULT
    },
    Command {
        name: "transit import-version",
        synopsis: "Imports key material as a new version of a key",
        arguments: "[options] PATH KEY [K=V...]",
        about: "Imports key material as the next version of the imported key at PATH. The arguments are those of \
                `transit import`.\n\n    \
                $ {program} transit import-version transit/keys/legacy @next.b64",
        takes_pairs: true,
        run: Some(&NoFlags(|invocation| import(invocation, "import_version"))),
        ..Command::DEFAULT
    },
];

/// Wraps the key material, and sends it to `endpoint` below the path of the key.
fn import(invocation: &mut Invocation<'_, '_>, endpoint: &str) -> Outcome {
    let args = std::mem::take(&mut invocation.args);
    let [path, material, pairs @ ..] = args.as_slice() else {
        return Err(Error::new(format!(
            "Incorrect argument count (expected 2+, got {}). Wanted PATH to import into and KEY material.",
            args.len()
        )));
    };
    let Some((mount, _)) = path.rsplit_once("/keys/").filter(|(_, name)| !name.contains('/')) else {
        return Err(Error::new("expected transit path and key name in the form :path:/keys/:name:"));
    };
    let material = read_material(material)?;
    let session = invocation.session()?;

    invocation.ui.output("Retrieving wrapping key.");
    let wrapping_key = wrapping_key(&session, mount)
        .map_err(|error| import_error("failed to fetch wrapping key: ", &error))?;
    invocation.ui.output("Wrapping source key with ephemeral key.");
    let ciphertext = keystead_keys::wrap_for_import(&material, &wrapping_key)
        .map_err(|error| Error::new(format!("failure wrapping source key: {error}")).with_code(2))?;
    invocation.ui.output("Encrypting ephemeral key with wrapping key.");
    let mut body =
        data::parse(pairs, invocation.ui).map_err(|why| format!("Failed to parse extra K=V data: {why}"))?;
    body.insert("ciphertext".to_owned(), ciphertext.into());

    invocation.ui.output("Submitting wrapped key.");
    let response = session.send("PUT", &format!("{path}/{endpoint}"), Some(&body.into()));
    if let Some(secret) = response.map_err(|error| import_error("failed to call import:", &error))? {
        secret.print_warnings(invocation.ui);
    }
    invocation.ui.output("Success!");
    Ok(())
}

/// Decodes the argument KEY.
fn read_material(argument: &str) -> Result<keystead_keys::Secret, String> {
    let decoded = match argument.strip_prefix('@') {
        Some(file) => {
            let bytes =
                data::read_file(file).map_err(|why| why.replacen("file:", "key material file:", 1))?;
            keystead_keys::decode_base64(&String::from_utf8_lossy(&bytes))
        }
        None => keystead_keys::decode_base64(argument),
    };
    decoded.map_err(|error| format!("error base64 decoding source key material: {error}"))
}

/// Returns the public wrapping key of a mount as PEM.
fn wrapping_key(session: &Session, mount: &str) -> Result<String, RequestError> {
    let Some(secret) = session.read(&format!("{mount}/wrapping_key"), &[])? else {
        return Err(RequestError::Unreadable(format!("no mount found at {mount}: <nil>")));
    };
    match secret.field("public_key") {
        Some(Value::String(pem)) => Ok(pem),
        _ => Err(RequestError::Unreadable("missing public_key field in response".to_owned())),
    }
}

/// Returns the error for an error of the server, with `prefix` before its text.
fn import_error(prefix: &str, error: &RequestError) -> Error {
    if let RequestError::NotSent(_) = error {
        return Error::api("", error);
    }
    Error::new(format!("{prefix}{error}")).with_code(3)
}
