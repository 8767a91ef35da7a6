//! Every relative link in the Markdown files of the repository leads to a file and a heading.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Collects the Markdown files below `folder`, except those of builds and installed tools.
fn documents(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if name.starts_with('.') || ["target", "node_modules", "test-results"].contains(&name.as_str()) {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            documents(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
}

/// Returns the text of a document without its code blocks.
fn prose(document: &Path) -> String {
    fs::read_to_string(document).unwrap().split("```").step_by(2).collect()
}

/// Returns the anchor that GitHub gives to a heading.
fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.replace(|letter: char| !letter.is_alphanumeric() && !"-_".contains(letter), "")
}

fn resolves(document: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { document.to_owned() } else { document.with_file_name(file) };
    let is_heading = |line: &str| line.starts_with('#') && anchor_of(line) == anchor;
    target.exists() && (anchor.is_empty() || prose(&target).lines().any(is_heading))
}

#[test]
fn relative_links_of_all_documents_resolve() {
    let (mut all, mut broken) = (Vec::new(), Vec::new());
    documents(Path::new(env!("CARGO_MANIFEST_DIR")), &mut all);
    assert!(all.iter().any(|document| document.ends_with("docs/operations/nodes.md")));
    for document in &all {
        for rest in prose(document).replace("<img src=\"", "](").split("](").skip(1) {
            let link = rest.split([')', '"']).next().unwrap();
            if !link.contains(':') && !resolves(document, link) {
                broken.push(format!("{}: {link}", document.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}
