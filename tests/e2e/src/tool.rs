//! Commands of the program, run as people run them: with files, from a shell, and judged by their exit codes.

use std::ffi::OsStr;
use std::process::Output;

use tokio::process::Command;

use crate::error::ensure;
use crate::{TestCluster, TestError};

/// Runs a command, demands that it succeeds, and gives what it says.
pub(crate) async fn run<S: AsRef<OsStr>>(
    cluster: &TestCluster,
    arguments: &[S],
) -> Result<String, TestError> {
    let done: Output = Command::new(&cluster.program)
        .args(arguments)
        .env("CYBERMESH_HOME", &cluster.local.folder)
        .output()
        .await?;
    let output =
        [done.stdout, done.stderr].map(|output| String::from_utf8_lossy(&output).into_owned()).concat();
    let command_line =
        || arguments.iter().map(|word| word.as_ref().to_string_lossy()).collect::<Vec<_>>().join(" ");
    ensure(done.status.success(), || {
        format!("`cybermesh {}` ended with {}: {output}", command_line(), done.status)
    })?;
    Ok(output)
}
