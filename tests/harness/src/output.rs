//! What a command has printed, in a form that a snapshot can hold.

use std::fmt;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

/// The result of a command. `Display` shows all that a person sees, and the exit code unless it
/// is 0.
#[derive(Clone)]
pub struct Output {
    /// The exit code, or `None` after a signal.
    pub code: Option<i32>,
    /// The standard output as text.
    pub stdout: String,
    /// The standard error as text.
    pub stderr: String,
    /// The standard output of a command that writes no text, such as a signed event.
    pub bytes: Vec<u8>,
    line: String,
}

impl Output {
    pub(crate) fn new(line: String, output: std::process::Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
            bytes: output.stdout,
            line,
        }
    }

    /// Returns whether the command has succeeded.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.code == Some(0)
    }

    /// Fails the test unless the command has succeeded.
    #[track_caller]
    pub fn ok(self) -> Self {
        self.exits(0)
    }

    /// Fails the test unless the command has ended with this exit code.
    #[track_caller]
    pub fn exits(self, code: i32) -> Self {
        assert!(
            self.code == Some(code),
            "expected the exit code {code} from {self:?}"
        );
        self
    }

    /// Parses the answer of a command that was asked for JSON. Without an answer, the call parses
    /// the error.
    #[must_use]
    #[track_caller]
    pub fn json(&self) -> Value {
        let printed = if self.stdout.is_empty() {
            // Warnings come before the error.
            self.stderr.lines().last().unwrap_or_default()
        } else {
            &self.stdout
        };
        match serde_json::from_str(printed) {
            Ok(value) => value,
            Err(error) => panic!("expected JSON ({error}) from {self:?}"),
        }
    }

    /// Returns all that a person sees, without the parts that differ from run to run. See [`mask`].
    #[must_use]
    pub fn masked(&self) -> String {
        mask(&self.to_string())
    }

    /// Works like [`Self::masked`], and then replaces the matches of further regular expressions.
    #[must_use]
    pub fn masked_with(&self, patterns: &[(&str, &str)]) -> String {
        mask_with(&self.to_string(), patterns)
    }
}

impl fmt::Display for Output {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.stdout)?;
        let stderr = SLOW_NODE.replace_all(&self.stderr, "");
        if !stderr.is_empty() {
            write!(formatter, "--- stderr\n{stderr}")?;
        }
        match self.code {
            Some(0) => Ok(()),
            Some(code) => writeln!(formatter, "--- exit code {code}"),
            None => writeln!(formatter, "--- ended by a signal"),
        }
    }
}

impl fmt::Debug for Output {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "`{}`:\n{self}", self.line)
    }
}

/// On a busy machine, any command can skip a healthy node for being slow. `Display` leaves that
/// warning out.
static SLOW_NODE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?m)^warning: skipped .* (gave no outcome|has not answered) in time\n").unwrap()
});

/// The patterns of what differs from run to run, with their replacements, in the order in which
/// they apply.
static VOLATILE: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let patterns = [
        // The directories of `tempfile`.
        (r"(/[^\s/]+)*/\.tmp[A-Za-z0-9]{6}", "[DIR]"),
        (
            r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z| UTC)?",
            "[TIME]",
        ),
        (r"\b[0-9a-f]{12,}\b", "[ID]"),
        (r"\b(127\.0\.0\.1|localhost):\d{4,5}\b", "$1:[PORT]"),
        (r"\b(height|heights|view)( +)\d+", "$1$2[N]"),
        (r"\b\d+ in its block", "[N] in its block"),
        (r"\b(\d+(\.\d+)? (ms|s|min|h|d|days) )+ago\b", "[AGE] ago"),
        // The widths of a table's columns follow the values that were just replaced.
        (r"(\S) {3,}", "$1  "),
        (r"(?m) +$", ""),
    ];
    patterns
        .map(|(pattern, replacement)| (Regex::new(pattern).unwrap(), replacement))
        .into()
});

/// Replaces temporary directories, times, hashes, loopback ports and heights with names such as
/// `[TIME]`, and narrows the gaps between columns to two spaces.
#[must_use]
pub fn mask(text: &str) -> String {
    let mut text = text.to_owned();
    for (pattern, replacement) in VOLATILE.iter() {
        text = pattern.replace_all(&text, *replacement).into_owned();
    }
    text
}

/// Works like [`mask`], and then replaces the matches of further regular expressions.
#[must_use]
pub fn mask_with(text: &str, patterns: &[(&str, &str)]) -> String {
    let mut text = mask(text);
    for (pattern, replacement) in patterns {
        text = Regex::new(pattern)
            .unwrap()
            .replace_all(&text, *replacement)
            .into_owned();
    }
    text
}

#[test]
fn mask_hides_what_changes_and_keeps_addresses_and_counts() {
    let text = "ip 203.0.113.7    2 events until 2027-01-03T04:15:12Z\n  \
        proven  height 12 by 127.0.0.1:10401, 5f3a9c015f3a9c01 in /tmp/.tmpAb12Cd/node-1 \n";
    let masked = "ip 203.0.113.7  2 events until [TIME]\n  \
        proven  height [N] by 127.0.0.1:[PORT], [ID] in [DIR]/node-1\n";
    assert_eq!(mask(text), masked);
}
