//! Turns a file into records. The first bytes tell whether the file is compressed, so its name does
//! not matter.
//!
//! A log has one record on each line, or is one JSON value of up to 16 MiB, whose elements are the
//! records if it is an array.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Cursor, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use flate2::read::MultiGzDecoder;
use serde::de::IgnoredAny;

use crate::cursor::Location;
use crate::document::RECORD_BYTES_MAX;
use crate::sources::http::body;
use crate::sources::log::{Line, journalctl};

/// A log that is one JSON value has at most 16 MiB, because it stays in memory.
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;
/// The longest signature of a compressed file has 6 bytes.
const SIGNATURE_BYTES: u64 = 6;
const GZIP: &[u8] = b"\x1f\x8b";
/// The rarer formats. A host whose logrotate writes one of them has the tool for it.
const UNPACKERS: [(&[u8], &str); 3] = [
    (b"\xfd7zXZ\0", "xz"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"BZh", "bzip2"),
];

pub(super) type Records = Box<dyn Iterator<Item = io::Result<Vec<u8>>> + Send>;

/// Returns the records of `input`, which has the content of `path`.
pub(super) fn records(path: &Path, input: Box<dyn Read + Send>) -> io::Result<Records> {
    let mut input = BufReader::new(unpacked(path, input)?);

    // Many logs are open at once, so only a log that may be one JSON value is read ahead.
    let mut head = Vec::new();
    loop {
        let line_start = head.len();
        let room = DOCUMENT_BYTES_MAX.saturating_sub(line_start as u64);
        let length = input.by_ref().take(room).read_until(b'\n', &mut head)?;
        if length == 0 || !head.iter().skip(line_start).all(u8::is_ascii_whitespace) {
            break;
        }
    }
    if may_begin_document(head.trim_ascii()) {
        input
            .by_ref()
            .take(DOCUMENT_BYTES_MAX)
            .read_to_end(&mut head)?;
        if serde_json::from_slice::<IgnoredAny>(&head).is_ok() {
            // The elements stay in one buffer, however small they are.
            let elements = body::Records::of_json(head.into()).into_iter().flatten();
            return Ok(Box::new(elements.map(|element| Ok(element.into()))));
        }
    }

    let mut input = Cursor::new(head).chain(input).chain(&b"\n"[..]);
    // One byte beyond the limit makes the mapping refuse an overlong line.
    let bytes_max = (RECORD_BYTES_MAX as u64).saturating_add(1);
    Ok(Box::new(std::iter::from_fn(move || {
        let line = Line::read(&mut input, Location(0, 0), bytes_max).transpose()?;
        Some(line.map(|line| line.text))
    })))
}

/// Returns the entries of the journal that match.
pub fn read_journal(matches: &[String]) -> io::Result<Box<dyn Read + Send>> {
    // journalctl's own messages say what this user may not read.
    let mut command = journalctl(matches);
    command.stdin(Stdio::null());
    Ok(Box::new(Unpacker::run("journalctl", command)?))
}

fn may_begin_document(first_line: &[u8]) -> bool {
    match first_line.first() {
        Some(b'[') => true,
        Some(b'{') => serde_json::from_slice::<IgnoredAny>(first_line).is_err(),
        _ => false,
    }
}

fn unpacked(path: &Path, mut input: Box<dyn Read + Send>) -> io::Result<Box<dyn Read + Send>> {
    let mut start = Vec::new();
    input
        .by_ref()
        .take(SIGNATURE_BYTES)
        .read_to_end(&mut start)?;

    if let Some((_, tool)) = UNPACKERS
        .iter()
        .find(|(signature, _)| start.starts_with(signature))
    {
        return Ok(Box::new(Unpacker::start(tool, path)?));
    }
    let is_gzip = start.starts_with(GZIP);
    let whole = Cursor::new(start).chain(input);
    if is_gzip {
        Ok(Box::new(MultiGzDecoder::new(whole)))
    } else {
        Ok(Box::new(whole))
    }
}

/// The output of a tool that unpacks a file or the journal.
struct Unpacker {
    tool: &'static str,
    child: Child,
    output: ChildStdout,
}

impl Unpacker {
    fn start(tool: &'static str, path: &Path) -> io::Result<Self> {
        // A pipe has lost its first bytes.
        if !path.is_file() {
            return Err(io::Error::other(format!(
                "it is compressed; pipe it through `{tool} -dc`"
            )));
        }

        let mut command = Command::new(tool);
        command
            .arg("-dc")
            .stdin(File::open(path)?)
            .stderr(Stdio::null());
        Self::run(tool, command)
    }

    fn run(tool: &'static str, mut command: Command) -> io::Result<Self> {
        command.stdout(Stdio::piped());
        let missing =
            |error| io::Error::other(format!("it needs the tool {tool} ({error}); install that"));
        let mut child = command.spawn().map_err(missing)?;
        let output = child
            .stdout
            .take()
            .ok_or_else(|| io::Error::other("the tool has no output"))?;
        Ok(Self {
            tool,
            child,
            output,
        })
    }
}

impl Read for Unpacker {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.output.read(buffer)?;
        if length == 0 && !buffer.is_empty() && !self.child.wait()?.success() {
            return Err(io::Error::other(format!("{} finds it damaged", self.tool)));
        }
        Ok(length)
    }
}
