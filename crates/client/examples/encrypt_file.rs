//! Encrypts and decrypts a file with a data key (envelope encryption).
//!
//! ```console
//! $ keystead key create files
//! $ cargo run -p keystead-client --example encrypt_file -- encrypt files report.pdf report.enc
//! $ cargo run -p keystead-client --example encrypt_file -- decrypt report.enc copy.pdf
//! ```
//!
//! The vault never sees the file. The first line of the output is the encrypted data key, and the
//! rest is the encrypted content. The file must fit in memory.

use std::{error::Error, fs, io::Write, os::unix::fs::OpenOptionsExt, process::ExitCode};

use aes_gcm_siv::{Aes256GcmSiv, KeyInit, aead::AeadInOut};
use keystead_client::{Ciphertext, Client, Config, EncryptionContext};
use zeroize::Zeroizing;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Each data key encrypts only one file, so the nonce can be constant.
const NONCE: [u8; 12] = [0; 12];

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let Err(error) = async { run(Config::from_env()?, &arguments).await }.await {
        eprintln!("Error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs the command in `arguments`.
pub async fn run(config: Config, arguments: &[&str]) -> Result<()> {
    match *arguments {
        ["encrypt", key, input, output] => encrypt(&Client::connect(config).await?, key, input, output).await,
        ["decrypt", input, output] => decrypt(&Client::connect(config).await?, input, output).await,
        _ => Err("usage: encrypt_file encrypt KEY INPUT OUTPUT, or encrypt_file decrypt INPUT OUTPUT".into()),
    }
}

/// With this context, the program cannot be made to decrypt data keys of other programs.
fn context() -> EncryptionContext {
    EncryptionContext::new().with("application", "encrypt_file")
}

async fn encrypt(client: &Client, key: &str, input: &str, output: &str) -> Result<()> {
    let mut content = read(input)?;
    let data_key = client.generate_data_key(key, &context()).await?;
    let cipher = Aes256GcmSiv::new_from_slice(data_key.plaintext.expose())?;
    let tag = cipher.encrypt_inout_detached(&NONCE.into(), b"", content.as_mut_slice().into())?;
    create(output, &[format!("{}\n", data_key.ciphertext).as_bytes(), &content, &tag])
}

async fn decrypt(client: &Client, input: &str, output: &str) -> Result<()> {
    let damaged = || format!("{input} is not an encrypted file, or it was changed");
    let mut file = read(input)?;
    let line_end = file.iter().position(|byte| *byte == b'\n').ok_or_else(damaged)?;
    let (line, rest) = file.split_at_mut(line_end + 1);
    let (content, tag) = rest.split_last_chunk_mut::<16>().ok_or_else(damaged)?;

    let encrypted_key: Ciphertext = String::from_utf8_lossy(line).trim_end().parse()?;
    let data_key = client.decrypt(&encrypted_key, &context()).await?;
    let cipher = Aes256GcmSiv::new_from_slice(data_key.expose())?;
    cipher
        .decrypt_inout_detached(&NONCE.into(), b"", content.into(), &(*tag).into())
        .map_err(|_| damaged())?;
    create(output, &[content])
}

fn read(path: &str) -> Result<Zeroizing<Vec<u8>>> {
    Ok(Zeroizing::new(fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))?))
}

/// Writes a new file that only its owner can read. It never replaces a file.
fn create(path: &str, parts: &[&[u8]]) -> Result<()> {
    let file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let mut file = file.map_err(|error| format!("cannot create {path}: {error}"))?;
    parts.iter().try_for_each(|part| file.write_all(part))?;
    Ok(file.sync_all()?)
}
