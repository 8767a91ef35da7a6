//! The layouts of stored records and of messages between nodes change only with a new version.
//!
//! bincode stores no names, so a program that swaps two fields still compiles, and misreads old data.
//! This test reads all encoded types from the sources, and compares them with `layouts.txt`.
//! `KEYSTEAD_LAYOUTS=write cargo test -p keystead-layouts` adds new ones, but never changes one.

#![allow(clippy::unwrap_used)] // in a test, a panic is the report

mod describe;
mod sources;

use std::{fs, path::Path};

use describe::{Layouts, is_added, layouts};
use sources::File;

const FOLDERS: [&str; 5] = ["src", "raft/src", "storage/src", "tls/src", "crates/keys/src"];
/// An example, and the messages between two processes of the same program.
const NOT_STORED: [&str; 2] = ["src/engines/example.rs", "src/seal/pkcs11/protocol.rs"];

#[test]
fn no_layout_changes_without_a_new_version() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    for folder in FOLDERS {
        read_sources(&here.join("../.."), folder, &mut files);
    }
    let present = layouts(&files);
    let committed = parse(&fs::read_to_string(here.join("layouts.txt")).unwrap());
    let changes = incompatible_changes(&committed, &present);
    assert!(changes.is_empty(), "{}\nSee \"Change a record\" in CONTRIBUTING.md.", changes.join("\n"));
    if std::env::var("KEYSTEAD_LAYOUTS").as_deref() == Ok("write") {
        return fs::write(here.join("layouts.txt"), print(&present)).unwrap();
    }
    let new = Vec::from_iter(present.keys().filter(|title| committed.get(*title) != present.get(*title)));
    assert!(new.is_empty(), "{new:#?} are new. Run: KEYSTEAD_LAYOUTS=write cargo test -p keystead-layouts");
}

fn read_sources(root: &Path, path: &str, files: &mut Vec<File>) {
    if path.split(['/', '_', '.']).any(|word| matches!(word, "test" | "tests")) || NOT_STORED.contains(&path)
    {
        return;
    }
    if root.join(path).is_dir() {
        for entry in fs::read_dir(root.join(path)).unwrap() {
            read_sources(root, &format!("{path}/{}", entry.unwrap().file_name().display()), files);
        }
    } else if Path::new(path).extension().is_some_and(|extension| extension == "rs") {
        files.push(File::parse(path, &fs::read_to_string(root.join(path)).unwrap()));
    }
}

fn print(layouts: &Layouts) -> String {
    let block = |(title, lines): (&String, &Vec<String>)| {
        [std::slice::from_ref(title), lines].concat().join("\n    ") + "\n"
    };
    Vec::from_iter(layouts.iter().map(block)).join("\n")
}

fn parse(text: &str) -> Layouts {
    let block = |block: &str| {
        let mut lines = block.lines().map(|line| line.trim().to_owned());
        Some((lines.next()?, lines.collect()))
    };
    text.split("\n\n").filter_map(block).collect()
}

/// Describes each committed layout that the present code would misread, or no longer has.
fn incompatible_changes(committed: &Layouts, present: &Layouts) -> Vec<String> {
    let mut changes = Vec::new();
    for (title, old) in committed {
        let Some(new) = present.get(title) else {
            let mut new = present.iter().filter(|(title, _)| !committed.contains_key(*title));
            if !new.any(|(other, lines)| is_successor(title, other, lines == old)) {
                changes.push(format!("{title} is gone, but old data may have it"));
            }
            continue;
        };
        let same = old.iter().zip(new).take_while(|(old, new)| old == new).count();
        if same < old.len() || !new[same..].iter().all(|line| is_added(line)) {
            let [old, new] = [old, new].map(|lines| lines.get(same).map_or("(nothing)", String::as_str));
            changes.push(format!("{title} has changed\n  before: {old}\n  now:    {new}"));
        }
    }
    changes
}

/// Whether a new title is the old type under another name or in another file, or a file's next format.
fn is_successor(old: &str, new: &str, has_same_layout: bool) -> bool {
    let [(old_name, old_version), (new_name, new_version)] =
        [old, new].map(|title| title.rsplit_once(", ").unwrap());
    if old_version == new_version {
        has_same_layout
    } else {
        old_name == new_name && new_version.starts_with("format")
    }
}

const ROLE: &str = r#"
    use super::limits::Limits;
    settings! {
        pub struct Role from RoleFields { a: bool = true, hidden b: bool, sent old: String => |_| Some(""), limits: Limits, }
    }
    record!(Role);"#;
const LIMITS: &str = "
    const LEN: usize = 16;
    type Id = [u8; LEN];
    #[derive(Encode)] struct Limits { id: Id, kinds: Vec<Kind> }
    #[derive(Encode)] enum Kind { One, Two(u32) }
    #[derive(Encode)] struct Message { term: u64 }";

fn is_compatible(replacements: &[(&str, &str)]) -> bool {
    let with = |replacements: &[(&str, &str)]| {
        let changed = |source: &str| {
            replacements.iter().fold(source.to_owned(), |text, (old, new)| text.replace(old, new))
        };
        layouts(&[File::parse("src/role.rs", &changed(ROLE)), File::parse("src/limits.rs", &changed(LIMITS))])
    };
    incompatible_changes(&parse(&print(&with(&[]))), &with(replacements)).is_empty()
}

#[test]
fn each_kind_of_change_is_found() {
    for change in [
        ("a: bool = true, hidden b", "b: bool = true, hidden a"),
        ("sent old", "old"),
        ("Limits, }", "Limits, more: bool, }"),
        ("One, Two(u32)", "Two(u32), One"),
        ("Two(u32)", "Two(u32), Three"),
        ("u32", "i32"),
        ("16", "32"),
        ("term: u64", "term: Option<u64>"),
        ("record!(Role)", "record!(Role, TOKEN)"),
        ("record!(Role)", "record!(Role, ENGINE, 2)"),
    ] {
        assert!(!is_compatible(&[change]), "{change:?}");
    }
}

#[test]
fn new_versions_names_and_added_fields_are_accepted() {
    let next = "record!(RoleV1); #[derive(Encode)] struct Role(u8);
        impl Record for Role { type Previous = RoleV1; const FEATURE_LEVEL: u32 = 6; }";
    assert!(is_compatible(&[("Role from", "RoleV1 from"), ("record!(Role);", next)]));
    assert!(is_compatible(&[("Role", "Rule"), ("Kind", "Sort")]));
    assert!(is_compatible(&[
        ("Limits, }", "Limits, more: Added<u8>, }"),
        ("(Role)", "(Role, added { more: 6 })")
    ]));
}

#[test]
#[should_panic(expected = "name the feature level of more")]
fn added_field_needs_a_feature_level() {
    is_compatible(&[("Limits, }", "Limits, more: Added<u8>, }")]);
}
