//! `cybermesh event sign` as a pipe: lines of JSON come in, and signed bundles go out as lines of
//! CloudEvents.
//!
//! A number is on disk before its event leaves the process. Lines that arrive together share a
//! signature. After a bundle, later lines [linger](Linger) until the period or the input ends.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::path::Path;
use std::sync::mpsc::{self, Receiver};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cybermesh_answers::plural;
use cybermesh_client::Endpoints;
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_producer::{
    BundlePosition, BundleSize, DRAFT_BYTES_MAX, Draft, Held, Linger, LingerMs, OwnStream,
    UnsignedEvent, too_large,
};
use cybermesh_proto::event_type::{is_covered, is_evidence, is_reserved};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::GENESIS_BYTES_MAX;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::reader::Reader;
use cybermesh_server::home::GENESIS;
use cybermesh_service::{Failure, files};
use rustix::fs::FileType;
use serde_json::json;

/// One read takes at most 128 KiB, which fills a bundle.
const READ_BYTES: usize = 128 * 1024;

/// kcat reads its input in blocks of 1,024 bytes, and waits until a block is full.
const KCAT_READ_BYTES: usize = 1024;

/// A key, with the fields that all its events have.
pub(super) struct LineSigner<'a> {
    keys: &'a KeySet,
    key_file: &'a Path,
    genesis: TrustedGenesis,
    /// The tenant of a key that the genesis or endpoints.json has. For another key, each line names
    /// it.
    tenant: Option<String>,
    /// The patterns of the key's types in the genesis. The command is offline, so it knows none for
    /// a later key.
    types: Vec<String>,
}

impl<'a> LineSigner<'a> {
    pub(super) fn new(
        keys: &'a KeySet,
        key_file: &'a Path,
        directory: &Path,
        endpoints: Endpoints,
    ) -> Result<Self, Failure> {
        let file = directory.join(GENESIS);
        let genesis =
            TrustedGenesis::read(&files::read(&file, GENESIS_BYTES_MAX)?, endpoints.genesis);
        let genesis = genesis.map_err(|refusal| {
            Failure::failed_check(format!("{} is invalid", file.display()), refusal)
        })?;

        let founding = genesis
            .genesis()
            .registry
            .iter()
            .find(|key| key.key_list == *keys.key_list());
        let own = endpoints.producer.filter(|own| {
            directory.join(&own.key).canonicalize().ok() == key_file.canonicalize().ok()
        });
        let tenant = founding
            .map(|key| key.tenant.to_string())
            .or(own.map(|own| own.tenant));
        let types = founding
            .iter()
            .flat_map(|key| key.types.iter())
            .map(ToString::to_string)
            .collect();
        Ok(Self {
            keys,
            key_file,
            genesis,
            tenant,
            types,
        })
    }

    /// Signs all good lines, and names each bad one.
    /// `reader_of` gives a tenant's present keys for encryption.
    pub(super) fn run(
        &self,
        input: &Path,
        linger: LingerMs,
        reader_of: impl Fn(&str) -> Result<Option<Reader>, Failure>,
    ) -> Result<(), Failure> {
        let unread = |error| Failure::file(input, &error);
        let source: Box<dyn Read + Send> = if input == Path::new("-") {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(input).map_err(unread)?)
        };
        let mut source = LingeringLines::start(source, linger).map_err(unread)?;

        let mut line_number = 0_u64;
        let mut bad_lines = 0_u64;
        loop {
            let lines = source.next().map_err(unread)?;
            if lines.is_empty() {
                break;
            }

            let mut drafts = Vec::new();
            for line in &lines {
                if !line.trim_ascii().is_empty() {
                    drafts.push((line_number + 1, self.draft(line)));
                }
                line_number += line.split_inclusive(|byte| *byte == b'\n').count() as u64;
            }

            // A key has one tenant, so one call to a node serves all lines.
            let reader = match drafts.iter().find_map(|(_, draft)| draft.as_ref().ok()) {
                Some(draft) => reader_of(draft.tenant())?,
                None => None,
            };
            bad_lines += self.sign_drafts(drafts, reader.as_ref())?;
        }

        if bad_lines == 0 {
            return Ok(());
        }
        let remedy =
            "send only these lines again, each with one JSON object, as `jq -c` writes them";
        Err(Failure::usage(
            format!("{} could not be signed", plural(bad_lines, "line")),
            remedy,
        ))
    }

    /// Numbers, signs and writes the good drafts, each given with the number of its line. Names the
    /// bad lines on standard error, and returns their count.
    fn sign_drafts(
        &self,
        drafts: Vec<(u64, Result<Draft, Failure>)>,
        reader: Option<&Reader>,
    ) -> Result<u64, Failure> {
        let uncounted =
            |error| Failure::file(&self.key_file.with_added_extension("stream"), &error);
        let mut stream = OwnStream::lock(self.key_file).map_err(uncounted)?;

        let mut events = Vec::new();
        let mut bad_lines = 0;
        for (line_number, draft) in drafts {
            match draft.and_then(|draft| self.event(draft, &stream, reader)) {
                // Only a good line uses a sequence number, because a bundle allows no gap.
                Ok(event) => {
                    events.push(event);
                    stream.next_seq += 1;
                }
                Err(failure) => {
                    let why = format!("{}; {}", failure.what, failure.next_step());
                    eprintln!("line {line_number}: {}", why.replace(char::is_control, "?"));
                    bad_lines += 1;
                }
            }
        }

        // The numbers are saved before the events leave, so that no number is reused after a crash.
        stream.save().map_err(uncounted)?;
        self.write(&events)?;
        Ok(bad_lines)
    }

    fn draft(&self, line: &[u8]) -> Result<Draft, Failure> {
        let draft = Draft::parse(line)?;
        let tenant = self
            .tenant
            .clone()
            .unwrap_or_else(|| draft.tenant().to_owned());
        if tenant.is_empty() {
            return Err(Failure::usage(
                "the key's tenant is unknown",
                r#"add "tenant" to the event"#,
            ));
        }
        draft.of_tenant(self.genesis.genesis().network.as_str(), &tenant)
    }

    fn event(
        &self,
        draft: Draft,
        own: &OwnStream,
        reader: Option<&Reader>,
    ) -> Result<UnsignedEvent, Failure> {
        let kid = self.keys.key_list().kid();
        let event = draft
            .numbered(own.stream, own.next_seq)
            .complete(kid, reader)?;
        let unsigned = UnsignedEvent::new(event.clone(), kid, own.stream, own.next_seq).map_err(
            |refusal| Failure::failed_check(format!("the event is invalid: {refusal}"), refusal),
        )?;

        let bytes_max = self.genesis.genesis().limits.event_bytes as usize;
        if unsigned.bytes.len() > bytes_max {
            return Err(too_large(bytes_max));
        }
        warn_without_confidence([&event]);
        Ok(unsigned)
    }

    /// A node refuses a bundle whole, so a type that the key may lack stays apart from the others.
    fn write(&self, events: &[UnsignedEvent]) -> Result<(), Failure> {
        let source = format!("urn:cybermesh:key:{}", self.keys.key_list().kid());
        let is_pipe = rustix::fs::fstat(io::stdout())
            .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo);
        let is_allowed = |event: &UnsignedEvent| {
            is_covered(self.types.iter().map(String::as_str), &event.event_type)
        };
        let may_mix = |event: &UnsignedEvent, next: &UnsignedEvent| {
            event.event_type == next.event_type || (is_allowed(event) && is_allowed(next))
        };
        for events in events.chunk_by(may_mix) {
            for (bundle, _) in BundleSize::MAX.sign(self.keys, events.to_vec())? {
                let line = json!({
                    "specversion": "1.0",
                    "id": sha256(&[&bundle]).to_string(),
                    "source": source,
                    "type": "cybermesh.event.v1.Bundle",
                    "datacontenttype": "application/protobuf",
                    "data_base64": BASE64_STANDARD.encode(bundle),
                });
                io::stdout()
                    .write_all(padded(&line.to_string(), is_pipe).as_bytes())
                    .map_err(|error| Failure::file("standard output".as_ref(), &error))?;
            }
        }
        Ok(())
    }
}

/// Ends a line of JSON. In a pipe, spaces fill the line to whole blocks, so that no line waits in
/// kcat for the next one.
fn padded(json: &str, is_pipe: bool) -> String {
    let length = json.len() + 1;
    let spaces = if is_pipe {
        length.next_multiple_of(KCAT_READ_BYTES) - length
    } else {
        0
    };
    format!("{json}{}\n", " ".repeat(spaces))
}

/// The input, which a thread reads so that the wait for a further line can end.
struct LingeringLines {
    arrivals: Receiver<io::Result<Vec<Vec<u8>>>>,
    linger: Linger,
    /// The error that follows the lines of the last call.
    failed: Option<io::Error>,
}

impl LingeringLines {
    fn start(source: impl Read + Send + 'static, setting: LingerMs) -> io::Result<Self> {
        let (sender, arrivals) = mpsc::sync_channel(0);
        let read = move || {
            let mut source = BufReader::with_capacity(READ_BYTES, source);
            loop {
                let lines = arrived_lines(&mut source);
                let is_last = !lines.as_ref().is_ok_and(|lines| !lines.is_empty());
                if sender.send(lines).is_err() || is_last {
                    return;
                }
            }
        };
        std::thread::Builder::new()
            .name("input".into())
            .spawn(read)?;
        Ok(Self {
            arrivals,
            linger: Linger::new(setting),
            failed: None,
        })
    }

    /// Returns the lines that leave together, or none at the end of the input.
    fn next(&mut self) -> io::Result<Vec<Vec<u8>>> {
        if let Some(error) = self.failed.take() {
            return Err(error);
        }

        let mut arrived = self.arrivals.recv().unwrap_or(Ok(Vec::new()))?;
        let mut lines = Vec::new();
        let mut held = Held::default();
        while !arrived.is_empty() {
            for line in arrived {
                held.add(line.len(), is_critical(&line));
                lines.push(line);
            }

            let now = Instant::now();
            let Some(until) = self.linger.until(now, held) else {
                break;
            };
            arrived = match self.arrivals.recv_timeout(until - now) {
                Ok(Ok(lines)) => lines,
                Ok(Err(error)) => {
                    self.failed = Some(error);
                    break;
                }
                Err(_period_or_input_has_ended) => break,
            };
        }

        self.linger.on_sent(Instant::now(), lines.len());
        Ok(lines)
    }
}

/// Reads only the severity. A line gets its number, and with it all other checks, when it leaves.
fn is_critical(line: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct Severity {
        severity_id: u32,
    }
    serde_json::from_slice(line)
        .is_ok_and(|Severity { severity_id }| BundlePosition::is_critical(severity_id))
}

/// Waits for one line, and adds the whole lines that have arrived with it. An indented object, as
/// `jq .` writes it, counts as one line.
fn arrived_lines(source: &mut BufReader<impl Read>) -> io::Result<Vec<Vec<u8>>> {
    let mut lines = Vec::new();
    // The rest of an open object may be slow to come, and the lines before it must not wait.
    let is_ready = |buffer: &[u8]| {
        let end = buffer.iter().position(|byte| *byte == b'\n');
        end.is_some_and(|end| !opens_object(&buffer[..end]))
    };
    while lines.is_empty() || is_ready(source.buffer()) {
        let mut line = Vec::new();
        if append_line(source, &mut line)? == 0 {
            break;
        }
        // An object that is merely cut off must not swallow the events after it.
        let mut is_open = opens_object(&line);
        while is_open && matches!(source.fill_buf()?.first(), Some(b' ' | b'\t' | b'}')) {
            append_line(source, &mut line)?;
            is_open = line.len() <= DRAFT_BYTES_MAX && !line.trim_ascii_end().ends_with(b"\n}");
        }
        lines.push(line);
    }
    Ok(lines)
}

fn opens_object(line: &[u8]) -> bool {
    line.starts_with(b"{") && !line.trim_ascii_end().ends_with(b"}")
}

/// Appends the next line, and returns its length. A text above the limit is cut just beyond it.
fn append_line(source: &mut BufReader<impl Read>, text: &mut Vec<u8>) -> io::Result<usize> {
    let left = (DRAFT_BYTES_MAX + 1).saturating_sub(text.len());
    let length = source.by_ref().take(left as u64).read_until(b'\n', text)?;
    if text.len() > DRAFT_BYTES_MAX && !text.ends_with(b"\n") {
        source.skip_until(b'\n')?;
    }
    Ok(length)
}

pub(super) fn warn_without_confidence<'a>(events: impl IntoIterator<Item = &'a Event>) {
    let is_finding = |event: &Event| !is_reserved(&event.r#type) && !is_evidence(&event.r#type);
    if events
        .into_iter()
        .any(|event| is_finding(event) && event.confidence_bp == 0)
    {
        eprintln!(
            "warning: this finding has confidence 0 and changes no score; set `confidence` (0 to 1)"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indented_object_is_one_line_and_a_cut_one_swallows_no_other() {
        // A call ends before each open object, because it might have to wait for the rest.
        let arrivals: [&[&str]; 4] = [
            &[
                "{\n  \"a\": {\n    \"b\": 1\n  }\n}\n",
                " {\"indented\": 1}\n",
            ],
            &["{\"a\": 1,\n \"b\": {}}\n"],
            &["{\"cut\n", "{\"c\": 1}\n"],
            &["{\n  \"a\": 1\n}"],
        ];
        let text = arrivals.concat().concat();
        let mut source = BufReader::new(text.as_bytes());
        for expected in arrivals {
            let lines = arrived_lines(&mut source).unwrap();
            assert!(
                lines.iter().eq(expected.iter().map(|line| line.as_bytes())),
                "{expected:?}"
            );
        }
    }

    #[test]
    fn lines_linger_until_a_critical_one_or_the_end_of_the_input() {
        let [ordinary, critical] =
            [4, 5].map(|severity| format!(r#"{{"severity_id": {severity}}}"#).into_bytes());
        let (sender, arrivals) = mpsc::sync_channel(8);
        for line in [
            &ordinary,
            &ordinary,
            &b"junk".to_vec(),
            &critical,
            &ordinary,
            &ordinary,
        ] {
            sender.send(Ok(vec![line.clone()])).unwrap();
        }
        sender.send(Err(io::Error::other("broken"))).unwrap();
        drop(sender);

        let mut input = LingeringLines {
            arrivals,
            linger: Linger::new(5000.try_into().unwrap()),
            failed: None,
        };
        let mut next = || input.next().map(|lines| lines.len()).ok();
        assert_eq!(
            [next(), next(), next(), next(), next()],
            [Some(1), Some(3), Some(2), None, Some(0)]
        );
    }
}
