//! `completion`: shell completion scripts, generated from the table of commands.

use std::collections::BTreeMap;

use crate::cli::{Command, Error, Flag, Invocation, NoFlags, Outcome};

use super::all;

/// Definition of the `completion` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "completion",
    synopsis: "Prints a shell completion script",
    arguments: "bash | zsh | fish",
    about: "Prints a script with which a shell completes commands and flags:\n\n    \
            $ {program} completion bash > /etc/bash_completion.d/{program}\n    \
            $ {program} completion zsh > \"${fpath[1]}/_{program}\"\n    \
            $ {program} completion fish > ~/.config/fish/completions/{program}.fish",
    calls_api: false,
    run: Some(&NoFlags(run)),
    ..Command::DEFAULT
}];

/// Text that answers Vault's flags `-autocomplete-install` and `-autocomplete-uninstall`.
/// Keystead does not edit the startup files of the user's shell.
pub fn install_hint(program: &str) -> String {
    format!(
        "Nothing was changed. Install or remove the completion script yourself:\n\n    \
         {program} completion bash > /etc/bash_completion.d/{program}\n    \
         {program} completion zsh > \"${{fpath[1]}}/_{program}\"\n    \
         {program} completion fish > ~/.config/fish/completions/{program}.fish"
    )
}

fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let program = invocation.program.command();
    let script = match invocation.args[0].as_str() {
        "bash" => bash(program),
        "zsh" => zsh(program),
        "fish" => fish(program),
        other => {
            let text = format!("There is no completion for {other:?}. Use bash, zsh or fish");
            return Err(Error::new(text));
        }
    };
    invocation.ui.output(script.trim_end());
    Ok(())
}

/// Possible completions after a command, each with a description.
struct Words {
    subcommands: Vec<(&'static str, &'static str)>,
    flags: Vec<Flag>,
}

/// Returns the possible completions by command name. The empty name is the program itself.
fn words() -> BTreeMap<&'static str, Words> {
    let mut words = BTreeMap::from([("", Words { subcommands: Vec::new(), flags: Vec::new() })]);
    for command in all() {
        let flags = if command.run.is_some() { command.all_flags() } else { Vec::new() };
        words.insert(command.name, Words { subcommands: Vec::new(), flags });
        let (parent, name) = command.name.rsplit_once(' ').unwrap_or(("", command.name));
        if let Some(parent) = words.get_mut(parent) {
            parent.subcommands.push((name, command.synopsis));
        }
    }
    words
}

/// Returns shell `case` branches that set `words` to the completions of each command.
fn branches() -> String {
    let branch = |(command, words): (&str, Words)| {
        let subcommands = words.subcommands.iter().map(|(name, _)| (*name).to_owned());
        let flags = words.flags.iter().map(|flag| format!("-{}", flag.name));
        let all: Vec<String> = subcommands.chain(flags).collect();
        format!("        '{command}') words='{}' ;;\n", all.join(" "))
    };
    words().into_iter().map(branch).collect()
}

/// Returns a shell pattern that matches all command names.
fn names() -> String {
    all().map(|command| format!("'{}'", command.name)).collect::<Vec<_>>().join("|")
}

fn bash(program: &str) -> String {
    format!(
        r#"# Completion of {program} for bash.
_{program}() {{
    local current="${{COMP_WORDS[COMP_CWORD]}}" command='' words='' word
    for word in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
        case "${{command:+$command }}$word" in
            {names}) command="${{command:+$command }}$word" ;;
            *) break ;;
        esac
    done
    case "$command" in
{branches}    esac
    # Complete subcommands here, and flags only after a dash. The shell completes file names.
    if [[ $current != -* ]]; then
        words="$(printf '%s\n' $words | grep -v '^-')"
    fi
    COMPREPLY=($(compgen -W "$words" -- "$current"))
}}
complete -o default -F _{program} {program}
"#,
        names = names(),
        branches = branches(),
    )
}

fn zsh(program: &str) -> String {
    format!(
        r#"#compdef {program}
# Completion of {program} for zsh.
_{program}() {{
    local command='' words_of='' word
    for word in "${{(@)words[2,CURRENT-1]}}"; do
        case "${{command:+$command }}$word" in
            ({names}) command="${{command:+$command }}$word" ;;
            (*) break ;;
        esac
    done
    local -a candidates
    case "$command" in
{branches}    esac
    candidates=(${{=words_of}})
    if [[ $PREFIX != -* ]]; then
        candidates=(${{candidates:#-*}})
    fi
    (( $#candidates )) && compadd -- $candidates || _files
}}
if [[ $funcstack[1] == _{program} ]]; then
    _{program} "$@"
else
    compdef _{program} {program}
fi
"#,
        names = names(),
        branches = branches().replace(") words=", ") words_of=").replace("        '", "        ('"),
    )
}

fn fish(program: &str) -> String {
    let mut script = format!(
        r#"# Completion of {program} for fish.
function __{program}_command
    set -l command ''
    for word in (commandline -opc)[2..-1]
        set -l longer (string trim "$command $word")
        contains -- "$longer" {names}; or break
        set command "$longer"
    end
    echo "$command"
end
"#,
        names = names().replace('|', " "),
    );
    let quoted = |text: &str| text.replace('\\', "\\\\").replace('\'', "\\'");
    for (command, words) in words() {
        let condition = format!("complete -c {program} -n 'test (__{program}_command) = \"{command}\"'");
        for (name, synopsis) in &words.subcommands {
            script.push_str(&format!("{condition} -f -a {name} -d '{}'\n", quoted(synopsis)));
        }
        for Flag { name, usage, .. } in &words.flags {
            script.push_str(&format!("{condition} -o {name} -d '{}'\n", quoted(usage)));
        }
    }
    script
}

#[cfg(test)]
mod tests {
    use std::process::Command as Process;

    use super::*;

    /// The completions that bash offers; `None` if bash is not installed.
    fn offered(line: &[&str]) -> Option<Vec<String>> {
        let script = format!(
            "{}\nCOMP_WORDS=({})\nCOMP_CWORD={}\n_keystead\nprintf '%s\\n' \"${{COMPREPLY[@]}}\"",
            bash("keystead"),
            line.iter().map(|word| format!("'{word}'")).collect::<Vec<_>>().join(" "),
            line.len() - 1
        );
        let output = Process::new("bash").args(["--norc", "-c", &script]).output().ok()?;
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        Some(String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect())
    }

    #[test]
    fn bash_offers_subcommands_and_flags() {
        let Some(first) = offered(&["keystead", ""]) else { return };
        assert!(first.contains(&"kv".to_owned()) && first.contains(&"operator".to_owned()), "{first:?}");
        assert_eq!(offered(&["keystead", "kv", "metadata", "g"]).unwrap(), ["get"]);
        assert_eq!(offered(&["keystead", "kv", "get", "-ver"]).unwrap(), ["-version"]);
        assert_eq!(offered(&["keystead", "kv", "get", "-mount=x", "-ver"]).unwrap(), ["-version"]);
        assert_eq!(offered(&["keystead", "nosuch", "x", "kv"]).unwrap(), ["kv"]);
    }

    #[test]
    fn scripts_contain_every_command() {
        for script in [bash("vault"), zsh("vault"), fish("vault")] {
            // The default of `-key-label` is the same for every program name.
            assert!(!script.replace("\"keystead\"", "").contains("keystead"));
            for command in all() {
                assert!(script.contains(command.name), "{}", command.name);
            }
        }
        assert!(fish("vault").contains("-n 'test (__vault_command) = \"kv metadata\"' -f -a put -d"));
    }
}
