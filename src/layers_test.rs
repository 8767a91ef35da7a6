//! Checks the structure of the code: imports inside `src/` point down and form no cycles, and
//! folders stay small. `docs/design.md` describes the layers.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The modules of each layer, from the lowest to the highest. A module may import modules of its
/// own layer and of lower ones.
const LAYERS: &[&[&str]] = &[
    &["secret", "barrier", "seal", "cloud", "config", "telemetry"],
    &["logical"],
    &["state"],
    &["token", "identity", "policy", "lease", "quota", "backup"],
    &["framework"],
    &["engines", "auth", "audit"],
    &["core"],
    &["api", "node"],
    &["server"],
    &["cli"],
];

/// Imports that may close a cycle. A token is written and deleted together with its lease and its
/// count in a quota, and the expiry of the lease revokes the token.
const ALLOWED_IN_CYCLES: &[(&str, &str)] = &[("token", "lease"), ("token", "quota")];

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|modules| modules.contains(&module))
}

/// All files with code that is not for tests.
fn source_files(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.contains("test") {
            continue;
        }
        if path.is_dir() {
            source_files(&path, files);
        } else if name.ends_with(".rs") {
            files.push(path);
        }
    }
}

/// The top-level modules that a source text imports, with the numbers of their lines.
fn imports(source: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for (at, prefix) in source.match_indices("crate::") {
        let line_start = source[..at].rfind('\n').map_or(0, |end| end + 1);
        if source[line_start..at].trim_start().starts_with("//") {
            continue;
        }
        let path = &source[at + prefix.len()..];
        let items = path.strip_prefix('{').map_or_else(|| vec![path], group_items);
        for item in items.into_iter().map(str::trim_start) {
            let name = item.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
            if !name.is_empty() {
                let line = 1 + source[..source.len() - item.len()].matches('\n').count();
                found.push((line, name));
            }
        }
    }
    found
}

/// The starts of the items in a group such as `a::b, c::{d, e}}`, here of `a` and `c`.
fn group_items(group: &str) -> Vec<&str> {
    let (mut items, mut depth) = (vec![group], 0);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => items.push(&group[at + 1..]),
            _ => {}
        }
    }
    items
}

#[test]
fn modules_of_a_group_are_found() {
    let source =
        "use crate::{\n    a::b,\n    c::{d, e},\n};\nlet x = crate::f::g();\n// crate::h\nuse crate::i;";
    assert_eq!(imports(source), [(2, "a"), (3, "c"), (5, "f"), (7, "i")]);
}

/// An import of one top-level module by another one.
struct Import {
    from: String,
    to: String,
    /// File, line and both modules, for the message of a failed test.
    shown: String,
}

/// The imports between top-level modules in all code that is not for tests.
fn all_imports() -> Vec<Import> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    source_files(&root, &mut files);
    let mut all = Vec::new();
    for file in &files {
        let shown = file.strip_prefix(&root).unwrap().to_str().unwrap();
        let module = shown.split('/').next().unwrap().trim_end_matches(".rs");
        if matches!(module, "lib" | "main") {
            continue;
        }
        assert!(layer(module).is_some(), "src/{shown}: add the module to LAYERS");
        let source = fs::read_to_string(file).unwrap();
        let mut source = source.split("#[cfg(test)]\nmod tests {").next().unwrap().to_owned();
        if matches!(shown.split('/').collect::<Vec<_>>()[..], [_] | [_, "mod.rs"]) {
            source = source.replace("super::", "crate::");
        }
        for (line, name) in imports(&source) {
            if name != module && layer(name).is_some() {
                let shown = format!("src/{shown}:{line}: `{module}` imports `{name}`");
                all.push(Import { from: module.to_owned(), to: name.to_owned(), shown });
            }
        }
    }
    all
}

/// The imports whose target imports their source again, directly or through other modules.
fn in_cycles(imports: &[Import]) -> Vec<&str> {
    let returns = |import: &&Import| {
        let mut reached = vec![&import.to];
        while let Some(next) =
            imports.iter().find(|it| reached.contains(&&it.from) && !reached.contains(&&it.to))
        {
            reached.push(&next.to);
        }
        reached.contains(&&import.from)
    };
    imports.iter().filter(returns).map(|import| import.shown.as_str()).collect()
}

#[test]
fn cycle_through_a_third_module_is_found() {
    let imports = [("a", "b"), ("b", "c"), ("c", "a"), ("c", "d")];
    let imports =
        imports.map(|(from, to)| Import { from: from.into(), to: to.into(), shown: [from, to].concat() });
    assert_eq!(in_cycles(&imports), ["ab", "bc", "ca"]);
}

#[test]
fn imports_point_down() {
    let upward = all_imports().into_iter().filter(|import| layer(&import.to) > layer(&import.from));
    let upward: Vec<_> = upward.map(|import| import.shown).collect();
    assert!(upward.is_empty(), "imports must point down:\n{}", upward.join("\n"));
}

#[test]
fn modules_of_one_layer_form_no_cycle() {
    let mut imports = all_imports();
    imports.retain(|Import { from, to, .. }| {
        layer(from) == layer(to) && !ALLOWED_IN_CYCLES.contains(&(from, to))
    });
    let cycles = in_cycles(&imports);
    assert!(cycles.is_empty(), "these imports form a cycle:\n{}", cycles.join("\n"));
}

/// Adds `folder` and the folders below it to `crowded`, if they have too many Rust files.
fn crowded_folders(folder: &Path, crowded: &mut Vec<String>) {
    const MAX_FILES: usize = 24;
    let mut files = 0;
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if name.ends_with(".rs") {
            files += 1;
        } else if path.is_dir() && !name.starts_with('.') && name != "target" {
            crowded_folders(&path, crowded);
        }
    }
    if files > MAX_FILES {
        crowded.push(format!("{}: {files} files", folder.display()));
    }
}

#[test]
fn folders_have_about_20_files_at_most() {
    let mut crowded = Vec::new();
    crowded_folders(Path::new(env!("CARGO_MANIFEST_DIR")), &mut crowded);
    assert!(crowded.is_empty(), "split these folders by subject:\n{}", crowded.join("\n"));
}
