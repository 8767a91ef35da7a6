//! `policy`: manages ACL policies, and formats and tests policy files.

use std::sync::Arc;

use serde_json::{Value, json};

use super::logical::trim_path;
use crate::{
    cli::{
        Command, Context, Document, Error, Format, GoDuration, Invocation, NoFlags, Outcome, WithFlags, data,
        exit, flags, output,
    },
    core::{
        pipeline::{
            canonical,
            rights::{self, PolicyCheck},
        },
        registry,
    },
    policy::{Acl, Capability, Policy},
};

/// Definitions of `policy` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "policy",
        synopsis: "Manages policies",
        about: "Manages policies, which define what a token can do, and checks policy files.",
        ..Command::DEFAULT
    },
    Command {
        name: "policy list",
        synopsis: "Lists the names of all policies",
        run: Some(&NoFlags(list)),
        ..Command::DEFAULT
    },
    Command {
        name: "policy read",
        synopsis: "Shows the text of a policy",
        arguments: "[options] NAME",
        run: Some(&NoFlags(read)),
        ..Command::DEFAULT
    },
    Command {
        name: "policy write",
        synopsis: "Writes a policy",
        arguments: "[options] NAME FILE",
        about: "Writes a policy from a file, or from stdin if FILE is -.\n\n    \
                $ {program} policy write app app.hcl",
        run: Some(&NoFlags(write)),
        ..Command::DEFAULT
    },
    Command {
        name: "policy delete",
        synopsis: "Deletes a policy",
        arguments: "[options] NAME",
        about: "Deletes a policy. Tokens with this policy immediately lose its permissions.",
        run: Some(&NoFlags(delete)),
        ..Command::DEFAULT
    },
    Command {
        name: "policy fmt",
        synopsis: "Formats a policy file",
        arguments: "[options] FILE",
        about: "Checks a policy file and formats it in place.",
        calls_api: false,
        run: Some(&NoFlags(fmt)),
        ..Command::DEFAULT
    },
    Command {
        name: "policy test",
        synopsis: "Checks what policies allow",
        arguments: "[options] FILE...",
        about: "Checks whether the policies in the files together allow a request, and shows the rule that \
                decides. It works offline. The exit code is 0 if the request is allowed, otherwise \
                2.\n\n    $ {program} policy test app.hcl -path=secret/data/app -capability=read",
        calls_api: false,
        has_format_flag: true,
        takes_files: true,
        run: Some(&WithFlags(test)),
        ..Command::DEFAULT
    },
];

fn list(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.list("sys/policies/acl").context("Error listing policies")?;
    let names = response.as_ref().and_then(|secret| secret.keys()).cloned().unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, Value::Array(names).into());
    }
    for name in &names {
        ui.output(name.as_str().unwrap_or_default());
    }
    Ok(())
}

fn read(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let name = trim_path(&invocation.args[0]).to_lowercase();
    let session = invocation.session()?;
    let response = session
        .read(&format!("sys/policies/acl/{name}"), &[])
        .context(&format!("Error reading policy named {name}"))?;
    let text = response.and_then(|secret| secret.data).and_then(|mut data| data.remove("policy"));
    let text = text.as_ref().and_then(Value::as_str).unwrap_or_default();
    if text.is_empty() {
        return Err(Error::new(format!("No policy named: {name}")).with_code(2));
    }
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, Document::object([("policy", Value::from(text))]));
    }
    ui.output(text.trim());
    Ok(())
}

fn write(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(2)?;
    let sent = trim_path(&invocation.args[0]).to_owned();
    let name = sent.to_lowercase();
    let file = invocation.args[1].clone();
    let text = match file.as_str() {
        "-" => invocation.ui.read_input().map_err(|error| error.to_string()),
        file => data::read_file(file),
    };
    let text = text
        .and_then(|bytes| String::from_utf8(bytes.to_vec()).map_err(|_| "it is not valid UTF-8".to_owned()));
    let text = match text {
        Ok(text) => text,
        Err(why) => {
            return Err(Error::new(format!("Error opening policy file: {why}")).with_code(2));
        }
    };
    if name != sent {
        invocation.ui.warn(&format!("Policy name was converted from \"{sent}\" to \"{name}\""));
    }
    let session = invocation.session()?;
    let response = session
        .send("PUT", &format!("sys/policies/acl/{name}"), Some(&json!({ "policy": text })))
        .context("Error uploading policy")?;
    if let Some(secret) = response {
        secret.print_warnings(invocation.ui);
    }
    invocation.ui.output(&format!("Success! Uploaded policy: {name}"));
    Ok(())
}

fn delete(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let name = trim_path(&invocation.args[0]).to_lowercase();
    let session = invocation.session()?;
    session.delete(&format!("sys/policies/acl/{name}"), &[]).context(&format!("Error deleting {name}"))?;
    invocation.ui.output(&format!("Success! Deleted policy: {name}"));
    Ok(())
}

/// Reads and parses a policy file. Returns the policy and its text.
fn read_policy(path: &str) -> Result<(Policy, String), String> {
    let bytes = data::read_file(path)?;
    let text = String::from_utf8(bytes.to_vec()).map_err(|_| format!("{path} is not valid UTF-8"))?;
    let policy = Policy::parse(path, &text).map_err(|error| error.to_string())?;
    Ok((policy, text))
}

fn fmt(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = invocation.args[0].clone();
    let (_, text) = read_policy(&path)?;
    let formatted = format_policy(&text);
    // The formatted text must have the same meaning.
    let same = Policy::parse(&path, &formatted).map(|policy| without_lines(policy.rules));
    if same.ok() != Policy::parse(&path, &text).map(|policy| without_lines(policy.rules)).ok() {
        return Err(Error::new("cannot format this file; it was not changed"));
    }
    if let Err(error) = std::fs::write(&path, formatted) {
        return Err(Error::new(format!("Error writing policy file: {error}")));
    }
    invocation.ui.output(&format!("Success! Formatted policy: {path}"));
    Ok(())
}

fn without_lines(mut rules: Vec<crate::policy::Rule>) -> Vec<crate::policy::Rule> {
    rules.iter_mut().for_each(|rule| rule.line = 0);
    rules
}

/// Formats a policy: indents lines, aligns spaces around `=`, and removes repeated blank lines.
fn format_policy(text: &str) -> String {
    if text.trim_start().starts_with('{') || text.contains("<<") || text.lines().any(opens_comment) {
        return text.to_owned();
    }
    let mut out = String::new();
    let mut depth = 0_usize;
    let mut blank = false;
    let expanded: String = text.lines().map(|line| expand_blocks(line) + "\n").collect();
    for line in expanded.lines() {
        let line = line.trim();
        if line.is_empty() {
            blank = !out.is_empty();
            continue;
        }
        let (spaced, opens, closes, leading) = scan(line);
        if blank && leading == 0 {
            out.push('\n');
        }
        blank = false;
        let indent = depth.saturating_sub(leading);
        out.push_str(&"  ".repeat(indent));
        out.push_str(&spaced);
        out.push('\n');
        depth = (depth + opens).saturating_sub(closes);
    }
    out
}

/// Breaks a line that contains a whole block: after `{`, before `}`, and between the keys.
fn expand_blocks(line: &str) -> String {
    let mut out = String::with_capacity(line.len() + 2);
    let (mut quoted, mut escaped) = (false, false);
    for (at, c) in line.char_indices() {
        let after = line[at + c.len_utf8()..].trim_start();
        let begins_comment = |text: &str| text.starts_with('#') || text.starts_with("//");
        if quoted {
            quoted = escaped || c != '"';
            escaped = c == '\\' && !escaped;
        } else if begins_comment(&line[at..]) {
            return out + &line[at..];
        } else if c == '"' {
            quoted = true;
        } else if c == '}' {
            let before = out.rsplit('\n').next().unwrap_or_default().trim();
            if !before.is_empty() && !before.ends_with('{') {
                out.push('\n');
            }
        }
        out.push(c);
        let ends_part = match c {
            _ if quoted || after.is_empty() || begins_comment(after) => false,
            '{' => !after.starts_with('}'),
            '}' | ']' => !after.starts_with([',', ']', '}']),
            _ => false,
        };
        if ends_part {
            out.push('\n');
        }
    }
    out
}

/// Whether a line contains the start of a `/* */` comment.
fn opens_comment(line: &str) -> bool {
    // Every second part is inside quotation marks.
    line.split('"').step_by(2).any(|outside| outside.contains("/*"))
}

/// Returns a line with spaces around `=`, and counts its brackets.
/// The numbers are those of all opening brackets, all closing ones, and the closing ones at its
/// beginning.
fn scan(line: &str) -> (String, usize, usize, usize) {
    let mut out = String::with_capacity(line.len() + 2);
    let (mut opens, mut closes, mut leading) = (0, 0, 0);
    let (mut quoted, mut escaped, mut only_closed) = (false, false, true);
    let mut rest = line.char_indices();
    while let Some((at, c)) = rest.next() {
        if quoted {
            out.push(c);
            quoted = escaped || c != '"';
            escaped = c == '\\' && !escaped;
            continue;
        }
        match c {
            '#' => {
                out.push_str(&line[at..]);
                break;
            }
            '/' if line[at..].starts_with("//") => {
                out.push_str(&line[at..]);
                break;
            }
            '"' => quoted = true,
            '{' | '[' => opens += 1,
            '}' | ']' => {
                closes += 1;
                leading += usize::from(only_closed);
                if c == ']' && !only_closed {
                    out.truncate(out.trim_end().len());
                }
            }
            '=' => {
                let end = out.trim_end().len();
                out.truncate(end);
                out.push_str(" = ");
                let after = line[at + 1..].len() - line[at + 1..].trim_start().len();
                (0..after).for_each(|_| {
                    rest.next();
                });
                only_closed = false;
                continue;
            }
            _ => {}
        }
        only_closed = only_closed && matches!(c, '}' | ']' | ' ' | ',');
        out.push(c);
        let after = line[at + c.len_utf8()..].trim_start();
        if c == '[' || c == ',' && !after.is_empty() {
            // Put one space between the elements of a list.
            (0..line.len() - at - c.len_utf8() - after.len()).for_each(|_| {
                rest.next();
            });
            out.push_str(if c == ',' { " " } else { "" });
        }
    }
    (out, opens, closes, leading)
}

flags! {
    struct TestFlags {
        path: String => "Path of the request. For list, it ends with a slash.",
        capability: String => "Capability: read, list, create, update, patch, delete or sudo.",
        param: Vec<(String, String)> => "Parameter of the request, key=value; can be given more than once.",
        wrap: Option<GoDuration> => "TTL for response wrapping.",
    }
}

fn test(invocation: &mut Invocation<'_, '_>, flags: &TestFlags) -> Outcome {
    let files = std::mem::take(&mut invocation.args);
    if files.is_empty() {
        return Err(Error::new("Not enough arguments (expected at least 1, got 0)"));
    }
    let path = flags.path.trim_start_matches('/').to_owned();
    let wanted = flags.capability.clone();
    let params = data::object(&flags.param);
    let wrap_ttl_s = flags.wrap.and_then(GoDuration::unsigned).map(|wrap| wrap.as_secs());
    if path.is_empty() || wanted.is_empty() {
        return Err(Error::new("Both -path and -capability are required"));
    }
    let Some(capability) = Capability::parse(&wanted).filter(|one| *one != Capability::Deny) else {
        return Err(Error::new(format!(
            "Unknown capability: {wanted}. Use read, list, create, update, patch, delete or sudo"
        )));
    };
    let mut policies = Vec::new();
    for file in files {
        let (policy, _) = read_policy(&file).map_err(|why| format!("{file}: {why}"))?;
        policies.push(Arc::new(policy));
    }
    let acl = Acl::new(&policies, |_| None);
    // Without a server, assume that auth methods and transit have their default paths.
    let mounts = registry::mounts_at_default_paths().map_err(|error| error.to_string())?;
    let asked = canonical::request_path(&path, capability.operation(), &mounts);
    let asked = asked.map_err(|error| error.to_string())?;
    let PolicyCheck { allowed, reason: why, decision } =
        rights::explain(&acl, capability, &asked, &mounts, &params, wrap_ttl_s);
    let templated =
        policies.iter().flat_map(|policy| &policy.rules).filter(|rule| rule.is_templated()).count();
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(&format!("{}: {wanted} on {path}", if allowed { "Allowed" } else { "Denied" }));
        if let Some(pattern) = decision.pattern {
            ui.output(&format!("Rule: path \"{pattern}\""));
            for (file, line) in decision.sources {
                ui.output(&format!("  {file}, line {line}"));
            }
        }
        ui.output(&format!("Why: {why}"));
        if templated > 0 {
            ui.warn(&format!("Ignored {templated} rules with templates, because they depend on the token."));
        }
    } else {
        let sources: Vec<Value> =
            decision.sources.iter().map(|(file, line)| json!({ "file": file, "line": line })).collect();
        let shown = json!({
            "allowed": allowed,
            "capability": wanted,
            "path": path,
            "reason": why,
            "rule": decision.pattern,
            "sources": sources,
        });
        output::print(ui, format, shown.into())?;
    }
    exit(if allowed { 0 } else { 2 })
}

#[cfg(test)]
mod tests {
    use super::format_policy;

    #[test]
    fn lines_are_indented_by_open_brackets() {
        let text = "\n# top\npath \"a=b\" {\n      capabilities=[ \"read\",\n\"list\" ]   \n\n\n  # why = not\n allowed_parameters   =  {\n\"a\"=[]\n}\n }\n";
        let expected = "# top\npath \"a=b\" {\n  capabilities = [\"read\",\n    \"list\"]\n\n  # why = not\n  allowed_parameters = {\n    \"a\" = []\n  }\n}\n";
        assert_eq!(format_policy(text), expected);
        assert_eq!(format_policy(expected), expected);
        let line = "path \"a{b}\" { capabilities=[\"read\"] allowed_parameters = { \"a\" = [] } } # why\npath \"c\" {}\n";
        let expected = "path \"a{b}\" {\n  capabilities = [\"read\"]\n  allowed_parameters = {\n    \"a\" = []\n  }\n} # why\npath \"c\" {}\n";
        assert_eq!(format_policy(line), expected);
        let commented = "path \"a/*\" {\n/* why,  not */ capabilities=[]\n}\n";
        assert_eq!(format_policy(commented), commented);
    }
}
