//! `cybermesh dlq retry`: records are written once more, rejected events tried by order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_ingest::kafka::{KafkaError, Sender};
use cybermesh_ingest::source::Record;
use cybermesh_keys::{KeyRole, KeySet};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Digest, ItemId};
use futures::{StreamExt as _, stream};

use super::found::{About, Found, Which, outcomes};
use super::redrive::Candidate;
use super::{inspect, redrive};
use crate::cli::failure::Failure;
use crate::cli::keys::PassphraseFile;
use crate::cli::nodes::{Cluster, Nodes, wait};
use crate::cli::output::Answer;
use crate::client::send;

/// How often a record was tried again.
const ATTEMPT: &str = "cybermesh.attempt";
/// 5 times; then it is given up, as rejected events are.
const ATTEMPTS_MAX: u32 = 5;
/// 32 orders under way.
const TOGETHER: usize = 32;
/// 60 s for an order to have its outcome, and for the broker to take what is left.
const PATIENCE: Duration = Duration::from_secs(60);
/// 20 ms between two looks for the broker's acknowledgements.
const POLL: Duration = Duration::from_millis(20);

#[derive(Args)]
pub(in crate::cli) struct Retry {
    /// Names of letters, as `list` has them.
    #[arg(required_unless_present = "all")]
    letters: Vec<String>,
    /// All that --topic and --code leave; of several letters about the same record, the newest. Records without a readable event are skipped.
    #[arg(long, conflicts_with = "letters")]
    all: bool,
    /// Key file of a service, for events that a block rejected or whose place was closed.
    #[arg(long)]
    key: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    nodes: Nodes,
}

pub(super) fn retry(arguments: &Retry) -> Result<Answer, Failure> {
    let (cluster, which) = (arguments.nodes.find()?, &arguments.which);
    // Before anything is written.
    let keys = arguments.key.as_deref().map(|file| service(file, &arguments.passphrase)).transpose()?;
    let mut tries = Tries::new(Sender::new(&which.brokers.find(&cluster)?)?);
    if arguments.all {
        let newest = undecided(&cluster, newest(which, &cluster)?)?;
        which.each(&cluster, |found| {
            if !newest.contains(&found.name()) {
                return;
            }
            if found.event.is_some() {
                tries.take(found);
            } else {
                tries.unreadable = tries.unreadable.saturating_add(1);
            }
        })?;
    }
    for name in &arguments.letters {
        tries.take(inspect::one(name, &which.brokers, &cluster)?);
    }
    let (written, rejected) = (tries.written()?, std::mem::take(&mut tries.rejected));
    let answer = Answer::new(format!("records written again: {written}"));
    let answer = match keys {
        _ if rejected.is_empty() => answer,
        Some(keys) => orders(answer, &cluster, &keys, rejected)?,
        None => answer.fact(
            "left",
            format!("{} rejected or late events: they take --key of a service", rejected.len()),
        ),
    };
    let others = [
        ("too large", tries.cut, "only their beginning is kept"),
        ("skipped", tries.unreadable, "they hold no readable event, and would fail again"),
        ("given up", tries.tired, "tried 5 times"),
    ];
    let others = others.into_iter().filter(|(_, count, _)| *count > 0);
    Ok(others.fold(answer, |answer, (name, count, why)| answer.fact(name, format!("{count}: {why}"))))
}

/// A letter's name, and the event of a record that no block took.
type Newest = (String, Option<ItemId>);

/// The newest letters, one for each record or event.
fn newest(which: &Which, cluster: &Cluster) -> Result<Vec<Newest>, Failure> {
    let mut newest: BTreeMap<Digest, (u32, Newest)> = BTreeMap::new();
    which.each(cluster, |found| {
        let (content, attempts, event) = match &found.about {
            About::Record { record, .. } => {
                let event = found.event.as_ref().map(SignedEvent::id);
                (record.value.as_deref().unwrap_or_default(), attempts(record), event)
            }
            About::Rejected(original) => (original.as_slice(), 0, None),
        };
        let known = newest.entry(sha256(&[found.place.topic.as_bytes(), content])).or_default();
        if known.0 <= attempts {
            *known = (attempts, (found.name(), event));
        }
    })?;
    Ok(newest.into_values().map(|(_, one)| one).collect())
}

/// Leaves out letters whose event has an outcome by now. That is a node's word: written once more, a record does no harm.
fn undecided(cluster: &Cluster, letters: Vec<Newest>) -> Result<BTreeSet<String>, Failure> {
    let outcomes = outcomes(cluster, letters.iter().filter_map(|(_, event)| *event))?;
    // A late copy that a block passed over has had no effect: its place may be a closed one.
    let is_open = |event: ItemId| outcomes.get(&event).is_none_or(|code| *code == Code::EventSeqUsed);
    Ok(letters.into_iter().filter(|(_, event)| event.is_none_or(is_open)).map(|(name, _)| name).collect())
}

/// How often a record was tried again.
fn attempts(record: &Record) -> u32 {
    let value =
        record.headers.iter().find(|(name, _)| name == ATTEMPT).and_then(|(_, value)| value.as_deref());
    value.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok()).unwrap_or(0)
}

/// Letters on their way.
struct Tries {
    sender: Sender,
    sent: usize,
    written: usize,
    failed: Option<KafkaError>,
    /// Events that take an order.
    rejected: Vec<Candidate>,
    /// Letters without an event.
    unreadable: u32,
    /// Not kept whole.
    cut: u32,
    /// Tried often enough.
    tired: u32,
}

impl Tries {
    const fn new(sender: Sender) -> Self {
        Self {
            sender,
            sent: 0,
            written: 0,
            failed: None,
            rejected: Vec::new(),
            unreadable: 0,
            cut: 0,
            tired: 0,
        }
    }

    fn take(&mut self, found: Found) {
        let takes_order =
            matches!(found.about, About::Rejected(_)) || found.code == Code::EventSeqUsed.name();
        if takes_order && let Some(event) = found.event {
            self.rejected.push(Candidate { event, code: found.code, gap: None });
            return;
        }
        match found.about {
            About::Rejected(_) => self.unreadable = self.unreadable.saturating_add(1),
            About::Record { whole: Some(_), .. } => self.cut = self.cut.saturating_add(1),
            About::Record { record, .. } if attempts(&record) >= ATTEMPTS_MAX => {
                self.tired = self.tired.saturating_add(1)
            }
            About::Record { stood, mut record, .. } => {
                let next = attempts(&record).saturating_add(1);
                record.headers.retain(|(name, _)| name != ATTEMPT);
                record.headers.push((ATTEMPT.to_owned(), Some(next.to_string().into_bytes())));
                let sent = self.sender.send(&stood.topic, &record, self.sent);
                self.sent = self.sent.saturating_add(1);
                self.failed = self.failed.take().or(sent.err());
                self.hear();
            }
        }
    }

    fn hear(&mut self) {
        for (_, written) in self.sender.acknowledged() {
            self.written = self.written.saturating_add(written.is_ok().into());
            self.failed = self.failed.take().or(written.err());
        }
    }

    /// Waits until all of them stand, and says how many.
    fn written(&mut self) -> Result<usize, Failure> {
        let begun = Instant::now();
        while self.written < self.sent && self.failed.is_none() && begun.elapsed() < PATIENCE {
            park_timeout(POLL);
            self.hear();
        }
        self.failed.take().map_or(Ok(self.written), |error| Err(error.into()))
    }
}

fn service(file: &Path, passphrase: &PassphraseFile) -> Result<KeySet, Failure> {
    let keys = passphrase.open(file)?;
    if keys.role() == KeyRole::Service {
        return Ok(keys);
    }
    let what = format!("{} holds {} keys", file.display(), keys.role().as_str());
    Err(Failure::usage(what, "take those of a service that administrators have registered"))
}

/// Orders each event to be tried again, and counts what came of it.
fn orders(
    answer: Answer,
    cluster: &Cluster,
    keys: &KeySet,
    mut events: Vec<Candidate>,
) -> Result<Answer, Failure> {
    let outcomes = wait(async {
        redrive::find_gaps(&mut cluster.client().await?, &mut events).await?;
        let one = async |candidate: Candidate| {
            let order = redrive::order(&mut cluster.client().await?, keys, &candidate).await?;
            let Some(order) = order else {
                return Ok(("needless", "it was applied already, or tried 5 times".to_owned()));
            };
            let sent = send(&cluster.channels, &cluster.nodes, cluster.chain, &order, PATIENCE).await?;
            let outcome = sent.proven.verdict.outcome;
            if outcome == Code::RedriveRejected
                && let Ok(Some(code)) = redrive::denial(cluster, &candidate.event).await
            {
                return Ok((outcome.name(), format!("{code}: {}", code.meaning())));
            }
            Ok::<_, Failure>((outcome.name(), because(outcome, &candidate)))
        };
        Ok(stream::iter(events).map(one).buffer_unordered(TOGETHER).collect::<Vec<_>>().await)
    })?;
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    for outcome in outcomes {
        // A letter that cannot be ordered hides no other: any client of the broker may have written it.
        let count = counts.entry(outcome.unwrap_or_else(|why| ("not ordered", why.to_string()))).or_default();
        *count = count.saturating_add(1);
    }
    let rows = counts.into_iter().map(|((code, why), count)| vec![code.to_owned(), count.to_string(), why]);
    Ok(answer.table("orders", &["outcome", "events", "because"], rows.collect()))
}

/// The chain keeps no reason for a rejected redrive. If the key is in order, the first rejection names the likely one.
fn because(outcome: Code, candidate: &Candidate) -> String {
    match Code::ALL.iter().find(|code| code.name() == candidate.code) {
        Some(first) if outcome == Code::RedriveRejected && candidate.gap.is_none() => {
            format!("first rejected with {first}: {}", first.meaning())
        }
        _ => outcome.meaning().to_owned(),
    }
}
