//! `audit`: manages audit devices, and verifies and searches their files.

use std::io::{BufRead, BufReader};
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};

use super::logical::trim_path;
use crate::{
    audit::chain::{ChainHead, Fault, StoredDevice, Verifier, VerifyReport},
    cli::{
        Command, Context, Document, Error, Format, Invocation, NoFlags, Outcome, WithFlags, exit, flags,
        output,
    },
    logical::time::parse_rfc3339,
};

/// Definitions of `audit` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "audit",
        synopsis: "Manages audit devices and their files",
        about: "Manages audit devices, which record every request, and reads the files that they write.",
        ..Command::DEFAULT
    },
    Command {
        name: "audit enable",
        synopsis: "Enables an audit device",
        arguments: "[options] TYPE [CONFIG K=V...]",
        about: "Enables an audit device on every node:\n\n    \
                $ {program} audit enable file file_path=/var/log/vault_audit.log",
        takes_pairs: true,
        run: Some(&WithFlags(enable)),
        ..Command::DEFAULT
    },
    Command {
        name: "audit disable",
        synopsis: "Disables an audit device",
        arguments: "[options] PATH",
        run: Some(&NoFlags(disable)),
        ..Command::DEFAULT
    },
    Command {
        name: "audit list",
        synopsis: "Lists the enabled audit devices",
        run: Some(&WithFlags(list)),
        ..Command::DEFAULT
    },
    Command {
        name: "audit hash",
        synopsis: "Hashes a value as an audit device does",
        arguments: "[options] PATH VALUE",
        about: "Hashes a value as an audit device does, so that you can search for it in the log. Use - to read the value from stdin.",
        run: Some(&NoFlags(hash)),
        ..Command::DEFAULT
    },
    Command {
        name: "audit verify",
        synopsis: "Verifies that audit files are complete and unchanged",
        arguments: "[options] FILE...",
        about: "Verifies that no entry in the files of an audit device is missing, changed or moved, and \
                that they are complete from the first entry to the last one that the vault has confirmed. \
                List the oldest file first. The exit code is 0 if this is true, otherwise 2.\n\n    $ {program} audit verify \
                audit.log.1 audit.log",
        takes_files: true,
        run: Some(&WithFlags(verify)),
        ..Command::DEFAULT
    },
    Command {
        name: "audit query",
        synopsis: "Searches audit files",
        arguments: "[options] FILE...",
        about: "Prints the entries that match all given options. It works offline.\n\n    $ {program} audit \
                query -path=secret/ -operation=update -since=2026-11-23T10:00:00Z audit.log",
        calls_api: false,
        has_format_flag: true,
        takes_files: true,
        run: Some(&WithFlags(query)),
        ..Command::DEFAULT
    },
];

/// How long `audit verify` waits until the vault has confirmed an entry of a new device.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(8);

flags! {
    struct EnableFlags {
        description: String => "Human-readable description.",
        local: bool => "Do not replicate the device to other clusters.",
        path: Option<String> => "Path of the device; by default its type.",
    }
}

fn enable(invocation: &mut Invocation<'_, '_>, flags: &EnableFlags) -> Outcome {
    let Some(kind) = invocation.args.first().map(|kind| trim_path(kind).to_owned()) else {
        return Err(Error::new(
            "Error! Missing an argument. The audit type is missing: give file, syslog or socket",
        ));
    };
    let options = invocation.pairs()?;
    let path = flags.path.as_deref().map(trim_path).filter(|path| !path.is_empty()).unwrap_or(&kind);
    let body = json!({
        "type": kind,
        "description": flags.description,
        "options": options,
        "local": flags.local,
    });
    let session = invocation.session()?;
    session.send("PUT", &format!("sys/audit/{path}"), Some(&body)).context("Error enabling audit device")?;
    invocation.ui.output(&format!("Success! Enabled the {kind} audit device at: {path}/"));
    Ok(())
}

fn disable(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    session.delete(&format!("sys/audit/{path}"), &[]).context("Error disabling audit device")?;
    invocation.ui.output(&format!("Success! Disabled audit device (if it was enabled) at: {path}/"));
    Ok(())
}

flags! {
    struct ListFlags {
        detailed: bool => "Also show the options.",
    }
}

fn list(invocation: &mut Invocation<'_, '_>, flags: &ListFlags) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.read("sys/audit", &[]).context("Error listing audits")?;
    let devices = response.and_then(|secret| secret.data).unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let entry = |device: &Value| {
            let order = ["type", "description", "options", "local", "path"];
            let fields =
                order.iter().filter_map(|name| device.get(*name).map(|value| (*name, value.clone())));
            Document::object(fields)
        };
        let shown = devices.iter().map(|(path, device)| (path.clone(), entry(device)));
        return output::print(ui, format, Document::Object(shown.collect()));
    }
    if devices.is_empty() {
        ui.output("No audit devices are enabled.");
        return exit(2);
    }
    let text = |device: &Value, name: &str| device.get(name).map(output::format_go).unwrap_or_default();
    let rows: Vec<Vec<String>> = devices
        .iter()
        .map(|(path, device)| {
            let mut row = vec![path.clone(), text(device, "type"), text(device, "description")];
            if flags.detailed {
                let local = device.get("local").and_then(Value::as_bool).unwrap_or(false);
                row.push(if local { "local" } else { "replicated" }.to_owned());
                let options = device.get("options").and_then(Value::as_object).into_iter().flatten();
                let options: Vec<String> =
                    options.map(|(key, value)| format!("{key}={}", output::format_go(value))).collect();
                row.push(options.join(" "));
            }
            row
        })
        .collect();
    let header: &[&str] = match flags.detailed {
        true => &["Path", "Type", "Description", "Replication", "Options"],
        false => &["Path", "Type", "Description"],
    };
    ui.output(&output::table(header, &rows));
    Ok(())
}

fn hash(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(2)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    let value = std::mem::take(&mut invocation.args[1]);
    let value = match value.as_str() {
        "-" => {
            let bytes = invocation.ui.read_input().map_err(|error| error.to_string())?;
            String::from_utf8_lossy(&bytes).trim_end_matches('\n').to_owned()
        }
        _ => value,
    };
    let session = invocation.session()?;
    let response = session
        .send("POST", &format!("sys/audit-hash/{path}"), Some(&json!({ "input": value })))
        .context("Error hashing")?;
    let found = response.and_then(|secret| secret.data).and_then(|mut data| data.remove("hash"));
    let (ui, format) = invocation.printer();
    match (format, found) {
        (Format::Table, found) => ui.output(found.as_ref().and_then(Value::as_str).unwrap_or_default()),
        (_, found) => return output::print(ui, format, json!({ "hash": found }).into()),
    }
    Ok(())
}

/// Returns the files among the arguments. At least one is required.
fn files(invocation: &mut Invocation<'_, '_>) -> Outcome<Vec<String>> {
    let files = std::mem::take(&mut invocation.args);
    if files.is_empty() {
        return Err(Error::new("Not enough arguments (expected at least 1, got 0)"));
    }
    Ok(files)
}

/// Passes the lines of the files to `take`, one by one, until it returns `false`.
fn lines(paths: &[String], mut take: impl FnMut(&str) -> bool) -> Result<(), String> {
    for path in paths {
        let failed = |error: std::io::Error| format!("{path}: {error}");
        let file = std::fs::File::open(path).map_err(failed)?;
        for line in BufReader::new(file).lines() {
            if !take(&line.map_err(failed)?) {
                return Ok(());
            }
        }
    }
    Ok(())
}

flags! {
    struct VerifyFlags {
        allow_later_start: bool => "Accept that log rotation has removed the oldest files.",
        device: String = "file" => "Path of the audit device; \"file\" by default.",
        node: Option<String> => "Node that wrote the files; by default the one that the first entry names.",
    }
}

fn verify(invocation: &mut Invocation<'_, '_>, flags: &VerifyFlags) -> Outcome {
    let files = files(invocation)?;
    let session = invocation.session()?;
    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    loop {
        // The file of a new device is empty until it records this request.
        let response = session
            .read(&format!("sys/audit-key/{}", trim_path(&flags.device)), &[])
            .context("Error reading the audit device's key")?;
        let node = match flags.node.clone() {
            Some(node) => node,
            None => node_of(&files)?,
        };
        let Some(devices) =
            parse_devices(&response.and_then(|secret| secret.data).unwrap_or_default(), &node)
        else {
            return Err(Error::new("the response of the server about the audit device is invalid"));
        };
        let mut verifier = Verifier::new(devices, flags.allow_later_start);
        lines(&files, |line| verifier.check_line(line))?;
        let report = verifier.finish();
        if report.fault != Some((0, Fault::Unconfirmed)) || Instant::now() >= deadline {
            return print_report(invocation, &report, &node);
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Returns the node that the first entry in the files names. Empty if there is none.
fn node_of(files: &[String]) -> Result<String, String> {
    let mut node = None;
    lines(files, |line| {
        let at = line.rfind("\"chain\":").and_then(|at| line[at..].find("\"node\":").map(|n| at + n + 7));
        let named =
            at.and_then(|at| serde_json::Deserializer::from_str(&line[at..]).into_iter::<String>().next());
        node = named.and_then(Result::ok);
        false
    })?;
    Ok(node.unwrap_or_default())
}

/// Prints the result of `audit verify`.
fn print_report(invocation: &mut Invocation<'_, '_>, report: &VerifyReport, node: &str) -> Outcome {
    let fault = report.fault.as_ref().map(|(line, fault)| describe_fault(*line, fault, node));
    let code = if fault.is_none() { 0 } else { 2 };
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let first = report.first.as_ref();
        let shown = json!({
            "entries": report.entries,
            "fault": fault,
            "first": first.map(|first| json!({ "boot": first.boot, "seq": first.seq, "time": first.time })),
            "line": report.fault.as_ref().map(|(line, _)| line),
            "node": node,
            "proved": fault.is_none(),
            "unproven": report.unproven,
        });
        output::print(ui, format, shown.into())?;
        return exit(code);
    }
    match &fault {
        None => ui.output(&format!("Verified: {} entries are unchanged.", report.entries)),
        Some(fault) => {
            ui.output(&format!("{} entries are unchanged.", report.entries));
            ui.error(&format!("Verification failed: {fault}"));
        }
    }
    if let Some(first) = &report.first {
        ui.output(&format!("The files begin with entry {}, written at {}.", first.seq, first.time));
    }
    if report.unproven > 0 {
        ui.output(&format!(
            "The vault has not confirmed the last {} entries yet. This takes a few seconds.",
            report.unproven
        ));
    }
    exit(code)
}

/// Parses the response of `sys/audit-key`: the disabled devices, then the enabled one.
fn parse_devices(data: &Map<String, Value>, node: &str) -> Option<Vec<StoredDevice>> {
    let disabled = data.get("disabled").and_then(Value::as_array).into_iter().flatten().map(Value::as_object);
    let enabled = data.contains_key("key").then_some(Some(data));
    disabled.chain(enabled).map(|device| parse_device(device?, node)).collect()
}

fn parse_device(facts: &Map<String, Value>, node: &str) -> Option<StoredDevice> {
    let mut key = [0; 32];
    hex::decode_to_slice(facts.get("key")?.as_str()?, &mut key).ok()?;
    let mut heads = Vec::new();
    for shown in
        facts.get("nodes").and_then(|nodes| nodes.get(node)).and_then(Value::as_array).into_iter().flatten()
    {
        let mut head = ChainHead { boot: [0; 8], seq: shown.get("seq")?.as_u64()?, mac: [0; 32], at_ms: 0 };
        hex::decode_to_slice(shown.get("boot")?.as_str()?, &mut head.boot).ok()?;
        hex::decode_to_slice(shown.get("mac")?.as_str()?, &mut head.mac).ok()?;
        heads.push(head);
    }
    let file = facts.get("file_path").and_then(Value::as_str).unwrap_or_default().to_owned();
    Some(StoredDevice { key, file, heads })
}

fn describe_fault(line: u64, fault: &Fault, node: &str) -> String {
    let what = match fault {
        Fault::Empty => return "the files have no entries".to_owned(),
        Fault::Unconfirmed => {
            return format!(
                "the vault has confirmed no entry of the node \"{node}\", so it cannot prove that the files are \
                 complete; run this command again in a few seconds"
            );
        }
        Fault::LaterStart => {
            return "earlier entries are missing: list the older files first, or use -allow-later-start if log \
                    rotation has removed them"
                .to_owned();
        }
        Fault::CutBeginning => {
            "this is not the first entry of a file: the lines before it were removed".to_owned()
        }
        Fault::NotAnEntry => "this is not an audit entry".to_owned(),
        Fault::NoVersion => "this entry was changed, or its format is too old for this release".to_owned(),
        Fault::Altered => "this entry or the one before it was changed".to_owned(),
        Fault::Sequence { expected, found } => {
            format!("expected entry {expected}, found {found}: entries are missing or were moved")
        }
        Fault::Truncated { boot, stored, found } => {
            return format!(
                "the entries of boot {boot} end with {found}, but the vault has confirmed {stored}"
            );
        }
        Fault::DiffersFromStored { boot, seq } => {
            format!(
                "entry {seq} of boot {boot} differs from the one that the vault has confirmed: the file was rewritten"
            )
        }
        Fault::BootOrder { boot } => {
            format!("boot {boot} begins here, after a later boot: lines were moved")
        }
        Fault::MissingBoot { boot } => {
            return format!("boot {boot} is missing in the files, but the vault has confirmed entries of it");
        }
    };
    format!("line {line}: {what}")
}

flags! {
    struct QueryFlags {
        since: Option<String> => "Only entries from this time on (RFC 3339).",
        until: Option<String> => "Only entries before this time (RFC 3339).",
        path: Option<String> => "Path of the request. With a slash at the end, all paths below it.",
        accessor: Option<String> => "Accessor of the token, as the entries show it.",
        key: Option<String> => "Name that is a segment of the path, such as a key.",
        operation: Option<String> => "Operation: read, list, update, patch or delete.",
        result: Option<String> => "Result: ok or error.",
        type_: Option<String> => "Type of the entry: request or response.",
    }
}

fn query(invocation: &mut Invocation<'_, '_>, flags: &QueryFlags) -> Outcome {
    let files = files(invocation)?;
    let [since, until, path, accessor, key, operation, result, kind] = [
        &flags.since,
        &flags.until,
        &flags.path,
        &flags.accessor,
        &flags.key,
        &flags.operation,
        &flags.result,
        &flags.type_,
    ]
    .map(|text| text.clone().filter(|text| !text.is_empty()));
    let mut times = [None; 2];
    for (time, given) in times.iter_mut().zip([&since, &until]) {
        let Some(text) = given else { continue };
        *time = parse_rfc3339(text);
        if time.is_none() {
            return Err(Error::new(format!("invalid time {text:?}: write it like 2026-11-23T10:00:00Z")));
        }
    }
    if result.as_deref().is_some_and(|result| !matches!(result, "ok" | "error")) {
        return Err(Error::new("-result must be ok or error"));
    }
    let [since, until] = times;
    let fits = |entry: &Value| {
        let text = |pointer: &str| entry.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let (time, at) = (parse_rfc3339(text("/time")), text("/request/path"));
        let failed = entry.get("error").is_some_and(|error| error.as_str() != Some(""));
        since.is_none_or(|since| time >= Some(since))
            && until.is_none_or(|until| time.is_some_and(|time| time < until))
            && path.as_deref().is_none_or(|path| at == path || (path.ends_with('/') && at.starts_with(path)))
            && accessor.as_deref().is_none_or(|accessor| text("/auth/accessor") == accessor)
            && key.as_deref().is_none_or(|key| at.split('/').any(|part| part == key))
            && operation.as_deref().is_none_or(|operation| text("/request/operation") == operation)
            && kind.as_deref().is_none_or(|kind| text("/type") == kind)
            && result.as_deref().is_none_or(|result| (result == "error") == failed)
    };
    let (mut found, mut unread) = (Vec::new(), 0_u64);
    lines(&files, |line| {
        let start = line.find('{').unwrap_or(0);
        match serde_json::from_str::<Value>(&line[start..]) {
            Ok(entry) if fits(&entry) => found.push(entry),
            Ok(_) => {}
            Err(_) => unread += 1,
        }
        true
    })?;
    let (ui, format) = invocation.printer();
    if found.is_empty() && accessor.is_some_and(|accessor| !accessor.starts_with("hmac-sha256:")) {
        ui.warn("Audit entries contain hashed accessors by default. Search for the hash, which \"audit hash DEVICE ACCESSOR\" prints.");
    }
    if unread > 0 {
        ui.warn(&format!(
            "Skipped {unread} lines that are not audit entries. \"audit verify\" shows where they are."
        ));
    }
    if format != Format::Table {
        return output::print(ui, format, Value::Array(found).into());
    }
    let rows: Vec<Vec<String>> = found
        .iter()
        .map(|entry| {
            let text = |pointer: &str| entry.pointer(pointer).map(output::format_go).unwrap_or_default();
            let error = if entry.get("error").is_some() { text("/error") } else { "ok".to_owned() };
            vec![
                text("/time"),
                text("/type"),
                text("/request/operation"),
                text("/request/path"),
                text("/auth/display_name"),
                text("/request/remote_address"),
                error,
            ]
        })
        .collect();
    ui.output(&output::table(&["Time", "Type", "Operation", "Path", "Who", "From", "Result"], &rows));
    Ok(())
}
