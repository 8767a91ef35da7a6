//! Generates help texts from the table of commands.

use super::{Command, Flag, Program, commands, flags::hint, ui::wrap};

/// Returns the help text of the program: the list of commands without subcommands.
pub fn top_level(program: Program) -> String {
    let name = program.command();
    let commands =
        commands::all().filter(|command| !command.name.contains(' ')).map(|c| (c.name, c.synopsis));
    format!("Usage: {name} <command> [args]\n\nCommands:\n{}", listing(commands))
}

/// Returns the help text of a command, with its flags or subcommands.
pub fn command_help(program: Program, command: &Command) -> String {
    let name = program.command();
    let mut text = match command.run {
        Some(_) => format!("Usage: {name} {} {}\n", command.name, command.arguments),
        None => format!("Usage: {name} {} <subcommand> [options] [args]\n", command.name),
    };
    for line in command.about.replace("{program}", name).lines() {
        // Indented lines are examples.
        let line = if line.starts_with(' ') { format!("  {line}") } else { wrap(line, 2) };
        text.push_str(&format!("\n{}", line.trim_end()));
    }
    let front = format!("{} ", command.name);
    let children: Vec<_> = commands::all()
        .filter_map(|child| child.name.strip_prefix(&front).map(|name| (name, child.synopsis)))
        .filter(|(name, _)| !name.contains(' '))
        .collect();
    if !children.is_empty() {
        text.push_str(&format!("\n\nSubcommands:\n{}", listing(children.into_iter())));
    }
    for (title, flags) in [
        ("Command Options", command.own_flags()),
        (if command.calls_api { "HTTP Options" } else { "Output Options" }, command.shared_flags()),
    ] {
        if command.run.is_some() && !flags.is_empty() {
            text.push_str(&format!("\n\n{title}:\n"));
            text.extend(flags.iter().map(option));
        }
    }
    if program == Program::Kes {
        // The name of the program is also the first word of the command.
        text = text.replace("kes kes ", "kes ");
    }
    text.trim_end().to_owned()
}

/// Returns the error message for the unknown command `word` of the group `parent`.
/// It suggests a similar command.
pub fn unknown_command(parent: Option<&Command>, word: &str) -> String {
    let front = parent.map(|parent| format!("{} ", parent.name)).unwrap_or_default();
    let names = commands::all().filter_map(|command| command.name.strip_prefix(front.as_str()));
    let names: Vec<_> = names.filter(|name| !name.contains(' ')).collect();
    format!("unknown command \"{front}{word}\"{}", hint(&front, word, &names))
}

fn listing<'a>(rows: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let rows: Vec<_> = rows.collect();
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0).max(12);
    rows.iter()
        .map(|(name, synopsis)| format!("    {name:<width$}  {synopsis}"))
        .collect::<Vec<_>>()
        .join("\n")
}

fn option(flag: &Flag) -> String {
    format!("\n  -{}{}\n      {}\n", flag.name, flag.placeholder, flag.usage)
}
