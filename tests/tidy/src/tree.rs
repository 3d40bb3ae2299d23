//! Reads the text files of the checkout, and reports the findings of a lint.

use std::fs;
use std::path::{Path, PathBuf};

/// The folders that contain only generated or third-party files.
const SKIPPED: &[&str] = &[".git", ".venv", "__pycache__", "node_modules", "target"];

/// The paths that `make up-local`, `make demo` and docs/start/compose.md generate, and that git
/// ignores.
const GENERATED: &[&str] = &["deploy/net", ".cargo/rocksdb.toml", "ca.crt", "event.bin", "event.cmr"];

/// The folder of the workspace.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// One text file: its path from the root, with `/`, and its text.
pub struct File {
    pub path: String,
    pub text: String,
}

impl File {
    /// Lines with their numbers, from 1.
    pub fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text.lines().enumerate().map(|(i, line)| (i + 1, line))
    }
}

/// All text files below `folder` (empty: all) whose name ends with `ending`, in the order of their paths.
pub fn files(folder: &str, ending: &str) -> Vec<File> {
    let mut paths = Vec::new();
    walk(&root().join(folder), &mut paths);
    paths.sort();
    paths
        .into_iter()
        .filter(|path| path.to_string_lossy().ends_with(ending))
        // A file that is not UTF-8 counts as binary, and `hygiene` refuses it.
        .filter_map(|path| Some(File { text: fs::read_to_string(&path).ok()?, path: from_root(&path) }))
        .collect()
}

/// Returns the files that are not UTF-8.
pub fn binaries() -> Vec<String> {
    let mut paths = Vec::new();
    walk(&root(), &mut paths);
    paths.retain(|path| fs::read_to_string(path).is_err());
    paths.iter().map(|path| from_root(path)).collect()
}

fn walk(folder: &Path, paths: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name();
        let kind = entry.file_type().unwrap();
        // In a worktree, `.git` is a file.
        if SKIPPED.iter().any(|skipped| name == *skipped)
            || GENERATED.iter().any(|end| entry.path().ends_with(end))
        {
            continue;
        }
        if kind.is_dir() {
            walk(&entry.path(), paths);
        } else if kind.is_file() {
            paths.push(entry.path());
        }
    }
}

fn from_root(path: &Path) -> String {
    path.strip_prefix(root()).unwrap().to_string_lossy().replace('\\', "/")
}

/// Fails the test if there are findings, and prints all of them with the advice.
pub fn assert_no_findings(findings: &[String], advice: &str) {
    assert!(findings.is_empty(), "\n  {}\n{advice}\n", findings.join("\n  "));
}
