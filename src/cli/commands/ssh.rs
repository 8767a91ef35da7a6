//! `ssh`: gets a certificate or a one-time password, and starts the SSH client with it.

use std::{
    fs,
    io::{self, ErrorKind, Write as _},
    net::ToSocketAddrs as _,
    path::PathBuf,
    process::{self, ExitStatus},
};

use serde_json::{Value, json};
use tempfile::NamedTempFile;
use zeroize::Zeroizing;

use super::logical::print_or_field;
use crate::cli::{
    Command, Context, Envelope, Error, FieldFlags, Invocation, Outcome, Session, WithFlags, exit, flags,
};

/// The options of OpenSSH's client that take a value.
const OPTIONS_WITH_VALUE: &str = "BbcDEeFIiJLlmOoPpQRSWw";

/// Definition of the `ssh` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "ssh",
    synopsis: "Starts an SSH session",
    arguments: "[options] [USER@]HOST [SSH OPTIONS] [COMMAND]",
    about: "Gets a certificate or a one-time password from the secrets engine ssh, and connects to the host \
            with it. The exit code is that of ssh.\n\n    $ {program} ssh -mode=ca -role=admin \
            ubuntu@web.example.com\n\nIf sshpass is installed, it enters a one-time password. Otherwise the \
            password is printed.\n\n    $ {program} ssh -mode=otp -role=admin ubuntu@10.0.0.7",
    passes_flags: true,
    run: Some(&WithFlags(run)),
    ..Command::DEFAULT
}];

flags! {
    struct SshFlags {
        mode: String = "otp" => "ca for a certificate, or otp (the default) for a one-time password.",
        role: Option<String> => "Name of the role. For otp, the default is the only role of the host.",
        mount_point: String = "ssh/" => "Path of the secrets engine; ssh/ by default.",
        no_exec: bool => "Print the certificate or password, and do not connect.",
        strict_host_key_checking: Option<String> => "The SSH option StrictHostKeyChecking \
            (VAULT_SSH_STRICT_HOST_KEY_CHECKING).",
        user_known_hosts_file: Option<String> => "The SSH option UserKnownHostsFile \
            (VAULT_SSH_USER_KNOWN_HOSTS_FILE).",
        host_key_mount_point: Option<String> => "Path of the secrets engine whose CA must have signed the key \
            of the host (VAULT_SSH_HOST_KEY_MOUNT_POINT).",
        host_key_hostnames: Option<String> => "Hosts for which that CA is trusted; * by default \
            (VAULT_SSH_HOST_KEY_HOSTNAMES).",
        private_key_path: String = "~/.ssh/id_rsa" => "For ca: the private key; ~/.ssh/id_rsa by default.",
        public_key_path: Option<String> => "For ca: the public key. The default is the private key with .pub.",
        valid_principals: Option<String> => "For ca: the users in the certificate; USER by default.",
        ssh_executable: Option<String> => "The SSH client; ssh by default (VAULT_SSH_EXECUTABLE).",
        output: FieldFlags,
    }
}

/// What the arguments for the SSH client say about the connection.
#[derive(Default)]
struct Target {
    user: String,
    host: String,
    has_port: bool,
}

/// The command line of the SSH client up to the user's arguments, and the files that it names.
struct SshClient {
    words: Vec<String>,
    files: Vec<NamedTempFile>,
}

fn run(invocation: &mut Invocation<'_, '_>, flags: &SshFlags) -> Outcome {
    let (target, session) = (Target::parse(invocation)?, invocation.session()?);
    let mut client = SshClient::new(invocation, flags, &session)?;
    let mode = flags.mode.to_ascii_lowercase();
    let secret = match mode.as_str() {
        "ca" => sign(invocation, flags, &session, &target)?,
        "otp" => create_password(flags, &session, &target)?,
        _ => return Err(Error::new(format!("Unknown SSH mode: {}", flags.mode))),
    };
    if flags.no_exec {
        return print_or_field(invocation, secret, flags.output.field.as_deref());
    }
    let status = if mode == "ca" {
        client.add_file("CertificateFile", &text(&secret, "signed_key")?)?;
        client
            .words
            .extend(["-i".to_owned(), in_home(invocation, &flags.private_key_path).display().to_string()]);
        client.run(invocation)
    } else {
        client
            .words
            .extend(secret.field("port").filter(|_| !target.has_port).map(|port| format!("-p{port}")));
        let status = client.run_with_password(invocation, &Zeroizing::new(text(&secret, "key")?));
        // If the login has failed, the password is still valid.
        let lease = json!({ "lease_id": secret.field("lease_id") });
        let is_used = status.as_ref().is_ok_and(ExitStatus::success);
        if session.send("PUT", "sys/leases/revoke", Some(&lease)).is_err() && !is_used {
            invocation.ui.warn("The password could not be revoked. Unless it was used, it is still valid.");
        }
        status
    };
    let status =
        status.map_err(|error| Error::new(format!("failed to run ssh command: {error}")).with_code(2))?;
    exit(status.code().unwrap_or(2))
}

fn sign(
    invocation: &Invocation<'_, '_>,
    flags: &SshFlags,
    session: &Session,
    target: &Target,
) -> Outcome<Envelope> {
    let role = flags.role.as_ref().ok_or_else(|| Error::new("-mode=ca needs -role"))?;
    let file = flags.public_key_path.clone().unwrap_or_else(|| format!("{}.pub", flags.private_key_path));
    let file = in_home(invocation, &file).display().to_string();
    let key = fs::read_to_string(&file).map_err(|error| {
        format!("failed to read public key {file}: {error}. Name your key with -private-key-path.")
    })?;
    let path = below(&flags.mount_point, &format!("sign/{role}"));
    let principals = flags.valid_principals.as_ref().unwrap_or(&target.user);
    let request = |extensions: Value| {
        let body = json!({ "public_key": key, "valid_principals": principals, "extensions": extensions });
        session.send("PUT", &path, Some(&body))
    };
    // Vault's command asks for these. A role that does not allow all of them has its defaults.
    let all = json!({
        "permit-X11-forwarding": "", "permit-agent-forwarding": "", "permit-port-forwarding": "",
        "permit-pty": "", "permit-user-rc": "",
    });
    let signed = request(all)
        .or_else(|error| if error.status() == Some(400) { request(json!({})) } else { Err(error) });
    Ok(signed.context(&format!("failed to sign public key {file}"))?.unwrap_or_default())
}

fn create_password(flags: &SshFlags, session: &Session, target: &Target) -> Outcome<Envelope> {
    let addresses = (target.host.as_str(), 0).to_socket_addrs().into_iter().flatten();
    let address = addresses.min_by_key(|address| address.is_ipv6());
    let ip =
        address.ok_or_else(|| format!("Error resolving the ssh hostname {}", target.host))?.ip().to_string();
    let role = flags.role.clone().map_or_else(|| only_role(flags, session, &ip), Ok)?;
    let path = below(&flags.mount_point, &format!("creds/{role}"));
    let created = session.send("PUT", &path, Some(&json!({ "ip": ip, "username": target.user })));
    Ok(created.context("failed to generate credential: failed to get credentials")?.unwrap_or_default())
}

fn only_role(flags: &SshFlags, session: &Session, ip: &str) -> Outcome<String> {
    let found = session.send("PUT", &below(&flags.mount_point, "lookup"), Some(&json!({ "ip": ip })));
    let roles = found.context("Error choosing role")?.and_then(|found| found.field("roles"));
    match roles.as_ref().and_then(Value::as_array).map_or(&[][..], Vec::as_slice) {
        [Value::String(role)] => Ok(role.clone()),
        roles => Err(Error::new(format!("Error choosing role: {ip} has {} roles. Use -role.", roles.len()))),
    }
}

impl Target {
    /// Reads the arguments up to the remote command. As in OpenSSH, the first user counts.
    fn parse(invocation: &Invocation<'_, '_>) -> Outcome<Self> {
        let (mut target, mut user, mut args) =
            (Self::default(), None, invocation.args.iter().map(String::as_str));
        while let Some(arg) = args.next() {
            if !arg.starts_with('-') {
                if !target.host.is_empty() {
                    break;
                }
                let (named, host) =
                    arg.rsplit_once('@').map_or((None, arg), |(user, host)| (Some(user), host));
                (user, target.host) = (user.or(named), host.to_owned());
            } else if let Some(at) = arg.find(|letter| OPTIONS_WITH_VALUE.contains(letter)) {
                let value = Some(&arg[at + 1..]).filter(|value| !value.is_empty()).or_else(|| args.next());
                match (&arg[at..=at], value.and_then(|value| value.split_once(['=', ' ']))) {
                    ("l", _) => user = user.or(value),
                    ("o", Some(("User", named))) => user = user.or(Some(named)),
                    ("p", _) | ("o", Some(("Port", _))) => target.has_port = true,
                    _ => {}
                }
            }
        }
        match user.or(invocation.environment.variable("USER")) {
            Some(user) if !target.host.is_empty() => Ok(Self { user: user.to_owned(), ..target }),
            _ => Err(Error::new("Not enough arguments (expected USER@HOST)")),
        }
    }
}

impl SshClient {
    fn new(invocation: &Invocation<'_, '_>, flags: &SshFlags, session: &Session) -> Outcome<Self> {
        let setting = |flag: &Option<String>, name: &str| {
            flag.clone().or_else(|| invocation.environment.non_empty(name).map(str::to_owned))
        };
        let program = setting(&flags.ssh_executable, "SSH_EXECUTABLE").unwrap_or_else(|| "ssh".to_owned());
        let mut client = Self { words: vec![program], files: Vec::new() };
        // The first value of an option counts, so these override the flags below.
        if let Some(mount) = setting(&flags.host_key_mount_point, "SSH_HOST_KEY_MOUNT_POINT") {
            let ca =
                session.read(&below(&mount, "config/ca"), &[]).context("failed to get host signing key")?;
            let key = text(&ca.unwrap_or_default(), "public_key")?;
            let hosts = setting(&flags.host_key_hostnames, "SSH_HOST_KEY_HOSTNAMES");
            client.add_file(
                "UserKnownHostsFile",
                &format!("@cert-authority {} {key}", hosts.as_deref().unwrap_or("*")),
            )?;
            client.words.push("-oStrictHostKeyChecking=yes".to_owned());
        }
        for (option, flag, name) in [
            ("StrictHostKeyChecking", &flags.strict_host_key_checking, "SSH_STRICT_HOST_KEY_CHECKING"),
            ("UserKnownHostsFile", &flags.user_known_hosts_file, "SSH_USER_KNOWN_HOSTS_FILE"),
        ] {
            client.words.extend(setting(flag, name).map(|value| format!("-o{option}={value}")));
        }
        Ok(client)
    }

    /// Sets an option to a temporary file. Its content is public.
    fn add_file(&mut self, option: &str, content: &str) -> Outcome {
        let file =
            NamedTempFile::new().and_then(|mut file| file.write_all(content.as_bytes()).map(|()| file));
        let file = file.map_err(|error| format!("Cannot write a temporary file for {option}: {error}"))?;
        self.words.push(format!("-o{option}=\"{}\"", file.path().display()));
        self.files.push(file);
        Ok(())
    }

    fn run(&self, invocation: &Invocation<'_, '_>) -> io::Result<ExitStatus> {
        process::Command::new(&self.words[0]).args(&self.words[1..]).args(&invocation.args).status()
    }

    fn run_with_password(
        &self,
        invocation: &mut Invocation<'_, '_>,
        password: &str,
    ) -> io::Result<ExitStatus> {
        let mut sshpass = process::Command::new("sshpass");
        match sshpass.env("SSHPASS", password).arg("-e").args(&self.words).args(&invocation.args).status() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                invocation.ui.error_plain(&Zeroizing::new(format!("OTP for the session is: {password}")));
                self.run(invocation)
            }
            status => status,
        }
    }
}

fn text(response: &Envelope, field: &str) -> Outcome<String> {
    match response.field(field) {
        Some(Value::String(text)) => Ok(text),
        _ => Err(Error::new(format!("The response has no {field}. Check the mount point.")).with_code(2)),
    }
}

fn below(mount: &str, path: &str) -> String {
    format!("{}/{path}", mount.trim_matches('/'))
}

/// Expands `~/`, which a shell leaves as it is after `-flag=`.
fn in_home(invocation: &Invocation<'_, '_>, path: &str) -> PathBuf {
    match (path.strip_prefix("~/"), invocation.environment.home()) {
        (Some(rest), Some(home)) => home.join(rest),
        _ => path.into(),
    }
}
