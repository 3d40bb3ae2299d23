//! Creates the homes of a cluster in a temporary folder, and runs the binary there.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use cybermesh_server::home::{Cluster, ClusterPlan, make_cluster};
use serde_json::Value;
use tempfile::TempDir;

pub struct Workspace {
    pub folder: TempDir,
    pub cluster: Cluster,
}

impl Workspace {
    /// Creates four homes with the default ports, which these tests never bind.
    pub fn new() -> Self {
        Self::of(&ClusterPlan::local(4, 7400))
    }

    pub fn of(plan: &ClusterPlan) -> Self {
        let folder = TempDir::new().unwrap();
        let cluster = make_cluster(&folder.path().join("cluster"), plan).unwrap();
        Self { folder, cluster }
    }

    /// The home of a node, counted from 1.
    pub fn home(&self, node: usize) -> PathBuf {
        self.cluster.nodes[node - 1].home.clone()
    }

    pub fn genesis(&self) -> String {
        self.cluster.genesis.chain().to_string()
    }

    /// Runs the binary in the temporary folder.
    pub fn run(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Output {
        run(self.folder.path(), arguments, variables)
    }

    /// Runs a command that must succeed, and returns its JSON output.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[&["--output", "json"], arguments].concat(), &[]);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Runs a command that must fail, and returns its exit code, message and error code.
    pub fn fails(&self, arguments: &[&str], variables: &[(&str, &str)]) -> (i32, String, String) {
        let output = self.run(&[&["--output", "json"], arguments].concat(), variables);
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        let error: Value =
            serde_json::from_str(&text).unwrap_or_else(|_| panic!("{arguments:?} printed {text:?}"));
        let word = |name: &str| error[name].as_str().unwrap_or_default().to_owned();
        (output.status.code().unwrap(), word("error"), word("code"))
    }
}

/// Runs the built binary, or `PROGRAM_UNDER_TEST` if set. `tests/support/in-container.sh` runs the binary of the
/// image.
pub fn run(folder: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Output {
    let program = std::env::var_os("PROGRAM_UNDER_TEST");
    Command::new(program.unwrap_or_else(|| env!("CARGO_BIN_EXE_cybermesh").into()))
        .args(arguments)
        .current_dir(folder)
        // The test must not find the pointer of the developer's own `cybermesh dev`.
        .env("XDG_STATE_HOME", folder)
        .envs(variables.iter().copied())
        .output()
        .unwrap()
}

/// Copies a folder recursively.
pub fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Reads the text of an answer as a person does: the headline as `result`, each field by its name, and the lines of all
/// tables as `rows`.
pub fn as_read(output: &[u8]) -> Value {
    let text = String::from_utf8_lossy(output);
    let mut parts = text.split("\n\n").map(str::lines);
    let mut head = parts.next().unwrap();
    let mut read = serde_json::json!({ "result": head.next() });
    for (name, value) in head.filter_map(|line| line.trim().split_once("  ")) {
        read[name.replace(' ', "_")] = value.trim().into();
    }
    let cells = |line: &str| {
        Vec::from_iter(line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).map(str::to_owned))
    };
    let mut rows = Vec::new();
    for mut table in parts {
        let names = cells(table.next().unwrap_or_default());
        rows.extend(
            table.map(|line| {
                Value::from_iter(names.iter().map(|name| name.replace(' ', "_")).zip(cells(line)))
            }),
        );
    }
    read["rows"] = rows.into();
    read
}
