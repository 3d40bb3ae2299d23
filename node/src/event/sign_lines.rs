//! `cybermesh event sign` as a pipe: lines of JSON come in, and signed bundles go out as lines of CloudEvents.
//!
//! A number is on disk before its event leaves the process. Lines that arrive together share a signature. After a
//! bundle, later lines [linger](Linger) until the period or the input ends.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::path::Path;
use std::sync::mpsc::{self, Receiver};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cybermesh_answers::plural;
use cybermesh_client::{
    BundleSize, DRAFT_BYTES_MAX, Draft, Endpoints, Held, Linger, LingerMs, OwnStream, Place, UnsignedEvent,
};
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_proto::event_type::{is_covered, is_evidence, is_reserved};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::GENESIS_BYTES_MAX;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::reader::Reader;
use cybermesh_server::home::GENESIS;
use cybermesh_service::{Failure, files};
use serde_json::{Map, Value, json};

/// One read takes at most 128 KiB, which fills a bundle.
const READ_BYTES: usize = 128 * 1024;

/// A key, with the fields that all its events have.
pub(super) struct LineSigner<'a> {
    keys: &'a KeySet,
    key_file: &'a Path,
    genesis: TrustedGenesis,
    pub(super) tenant: String,
    /// The patterns of the key's types in the genesis. The command is offline, so it knows none for a later key.
    types: Vec<String>,
}

impl<'a> LineSigner<'a> {
    pub(super) fn new(
        keys: &'a KeySet,
        key_file: &'a Path,
        folder: &Path,
        endpoints: Endpoints,
    ) -> Result<Self, Failure> {
        let file = folder.join(GENESIS);
        let genesis = TrustedGenesis::read(&files::read(&file, GENESIS_BYTES_MAX)?, endpoints.genesis);
        let genesis =
            genesis.map_err(|refusal| Failure::refused(format!("{} is invalid", file.display()), refusal))?;

        let founding = genesis.genesis().registry.iter().find(|key| key.key_list == *keys.key_list());
        let own = endpoints
            .producer
            .filter(|own| folder.join(&own.key).canonicalize().ok() == key_file.canonicalize().ok());
        let tenant = founding.map(|key| key.tenant.to_string()).or(own.map(|own| own.tenant));
        let remedy = r#"add "producer": {"tenant": …, "key": …} to endpoints.json, or sign with --out"#;
        let tenant = tenant.ok_or_else(|| Failure::usage("the key's tenant is unknown", remedy))?;
        let types = founding.iter().flat_map(|key| key.types.iter()).map(ToString::to_string).collect();
        Ok(Self { keys, key_file, genesis, tenant, types })
    }

    /// Signs all good lines, and names each bad one. `reader` gives the present keys for encryption.
    pub(super) fn run(
        &self,
        input: &Path,
        linger: LingerMs,
        reader: impl Fn() -> Result<Option<Reader>, Failure>,
    ) -> Result<(), Failure> {
        let unread = |error| Failure::file(input, &error);
        let uncounted = |error| Failure::file(&self.key_file.with_added_extension("stream"), &error);
        let source: Box<dyn Read + Send> = if input == Path::new("-") {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(input).map_err(unread)?)
        };
        let mut source = LingeringLines::start(source, linger).map_err(unread)?;

        let mut numbers = 1_u64..;
        let mut bad = 0_u64;
        while let lines @ [_, ..] = source.next().map_err(unread)?.as_slice() {
            let reader = reader()?;
            let mut own = OwnStream::lock(self.key_file).map_err(uncounted)?;
            let mut events = Vec::new();
            for (line, number) in
                lines.iter().zip(&mut numbers).filter(|(line, _)| !line.trim_ascii().is_empty())
            {
                match self.event(line, &own, reader.as_ref()) {
                    Ok(event) => {
                        events.push(event);
                        own.next_seq += 1;
                    }
                    Err(why) => {
                        eprintln!("line {number}: {}", why.replace(char::is_control, "?"));
                        bad += 1;
                    }
                }
            }

            own.save().map_err(uncounted)?;
            self.write(&events)?;
        }

        if bad == 0 {
            return Ok(());
        }
        let remedy = "send only these lines again, each with one JSON object, as `jq -c` writes them";
        Err(Failure::usage(format!("{} could not be signed", plural(bad, "line")), remedy))
    }

    fn event(&self, line: &[u8], own: &OwnStream, reader: Option<&Reader>) -> Result<UnsignedEvent, String> {
        if line.len() > DRAFT_BYTES_MAX {
            return Err(format!("the line has more than {DRAFT_BYTES_MAX} bytes"));
        }
        let mut fields: Map<String, Value> = serde_json::from_slice(line.trim_ascii_end())
            .map_err(|error| format!("invalid JSON: {error}").replace("line 1 ", ""))?;
        for (name, value) in [("stream", own.stream.into()), ("seq", own.next_seq)] {
            if fields.insert(name.into(), value.into()).is_some() {
                return Err(format!("the command sets `{name}` itself, except with --out"));
            }
        }

        let genesis = self.genesis.genesis();
        for (name, known) in [("network", genesis.network.as_str()), ("tenant", &self.tenant)] {
            if *fields.entry(name).or_insert(known.into()) != known {
                return Err(format!("the key signs only for the {name} {known}"));
            }
        }

        let kid = self.keys.key_list().kid();
        let event = Draft::from_value(fields.into())
            .and_then(|draft| draft.complete(kid, reader))
            .map_err(|failure| failure.to_string())?;
        let unsigned = UnsignedEvent::new(event.clone(), kid, own.stream, own.next_seq)
            .map_err(|refusal| format!("{} is invalid; see docs/reference/policies.md", refusal.note))?;

        if ["ipv4", "ipv6"].contains(&event.entity_kind.as_str()) {
            return Err("entity_kind: an address has the kind ip".into());
        }
        if event.created_at_ms <= u32::MAX.into() {
            return Err("created_at_ms: write milliseconds, not seconds".into());
        }
        if cybermesh_model::subject::Subject::parse(&event.entity_kind, &event.entity_value).is_none() {
            return Err(format!("entity_value: {} is not a valid {}", event.entity_value, event.entity_kind));
        }
        if unsigned.bytes.len() > genesis.limits.event_bytes as usize {
            return Err(format!("the event has more than {} bytes", genesis.limits.event_bytes));
        }
        warn_without_confidence([&event]);
        Ok(unsigned)
    }

    /// A node refuses a bundle whole, so a type that the key may lack stays apart from the others.
    fn write(&self, events: &[UnsignedEvent]) -> Result<(), Failure> {
        let source = format!("urn:cybermesh:key:{}", self.keys.key_list().kid());
        let is_allowed =
            |event: &UnsignedEvent| is_covered(self.types.iter().map(String::as_str), &event.event_type);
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
                writeln!(io::stdout(), "{line}")
                    .map_err(|error| Failure::file("standard output".as_ref(), &error))?;
            }
        }
        Ok(())
    }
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
        std::thread::Builder::new().name("input".into()).spawn(read)?;
        Ok(Self { arrivals, linger: Linger::new(setting), failed: None })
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
            let Some(until) = self.linger.until(now, held) else { break };
            arrived = match self.arrivals.recv_timeout(until - now) {
                Ok(Ok(lines)) => lines,
                Ok(Err(error)) => {
                    self.failed = Some(error);
                    break;
                }
                Err(_period_or_input_has_ended) => break,
            };
        }

        self.linger.on_sent(Instant::now());
        Ok(lines)
    }
}

/// Reads only the severity. A line gets its number, and with it all other checks, when it leaves.
fn is_critical(line: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct Severity {
        severity_id: u32,
    }
    serde_json::from_slice(line).is_ok_and(|Severity { severity_id }| Place::is_critical(severity_id))
}

/// Waits for one line, and adds the whole lines that have arrived with it. A line above the limit is cut just beyond it.
fn arrived_lines(source: &mut BufReader<impl Read>) -> io::Result<Vec<Vec<u8>>> {
    let mut lines = Vec::new();
    while lines.is_empty() || source.buffer().contains(&b'\n') {
        let mut line = Vec::new();
        if source.by_ref().take(DRAFT_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)? == 0 {
            break;
        }
        if line.len() > DRAFT_BYTES_MAX && !line.ends_with(b"\n") {
            source.skip_until(b'\n')?;
        }
        lines.push(line);
    }
    Ok(lines)
}

pub(super) fn warn_without_confidence<'a>(events: impl IntoIterator<Item = &'a Event>) {
    let is_finding = |event: &Event| !is_reserved(&event.r#type) && !is_evidence(&event.r#type);
    if events.into_iter().any(|event| is_finding(event) && event.confidence_bp == 0) {
        eprintln!(
            "warning: this finding has confidence 0 and changes no score; set confidence_bp (1 to 10000)"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_linger_until_a_critical_one_or_the_end_of_the_input() {
        let [ordinary, critical] =
            [4, 5].map(|severity| format!(r#"{{"severity_id": {severity}}}"#).into_bytes());
        let (sender, arrivals) = mpsc::sync_channel(8);
        for line in [&ordinary, &ordinary, &b"junk".to_vec(), &critical, &ordinary, &ordinary] {
            sender.send(Ok(vec![line.clone()])).unwrap();
        }
        sender.send(Err(io::Error::other("broken"))).unwrap();
        drop(sender);

        let mut input =
            LingeringLines { arrivals, linger: Linger::new(5000.try_into().unwrap()), failed: None };
        let mut next = || input.next().map(|lines| lines.len()).ok();
        assert_eq!([next(), next(), next(), next(), next()], [Some(1), Some(3), Some(2), None, Some(0)]);
    }
}
