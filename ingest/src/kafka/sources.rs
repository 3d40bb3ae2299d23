//! The thread that reads `ai.*`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::{ItemId, Refusal};

use super::reader::{Place, Polled, Reader};
use super::rights::say_refused;
use super::{Connection, KafkaError, RelayError, Sender};
use crate::relay::Unreadable;
use crate::source::{
    Claim, Effect, Input, Limits, Partition, Position, Record, Strange, begin, claim, letter, read_letter,
    signed_event,
};

/// 512 records in a round; then the news of the node are heard again.
const TOGETHER: usize = 512;
/// 10 ms at most are waited for records in a round; then what is there already is taken.
const WAIT: Duration = Duration::from_millis(10);
/// 30 s between two looks for new partitions.
const LOOK: Duration = Duration::from_secs(30);
/// 1 s between two tries at what a broker refuses.
const AGAIN: Duration = Duration::from_secs(1);
/// What is added to the name of a topic for that of its dead letters.
const LETTERS: &str = ".dlq";

/// What the sources hear of the node.
#[derive(Clone, Debug)]
pub enum News {
    /// The gate has answered about some event of this partition.
    Answered(Place),
    /// This very record was refused.
    Refused(Place, u64, ItemId, Refusal),
    /// Something that may concern any partition.
    All(Input),
}

/// What the sources need of the node.
pub trait Intake {
    /// Hands the event of a record in; one [`News::Answered`] follows. What becomes of it comes back as [`Input::Decided`],
    /// [`Input::Left`] or [`News::Refused`], also if it became of it before.
    fn submit(&mut self, place: &Place, offset: u64, id: ItemId, event: Vec<u8>);

    /// Whether an event is decided by a certified block, or as good as that.
    fn is_decided(&mut self, claim: &Claim) -> Result<bool, Unreadable>;

    /// How many nodes come before this one in a partition now.
    fn rank(&self, partition: u32) -> usize;

    /// A partition is done up to here: to be written with the next block.
    fn moved(&mut self, place: &Place, position: Position);

    /// Something that a person should know.
    fn strange(&mut self, place: &Place, strange: Strange);
}

struct Source {
    partition: Partition,
    /// The record that it began behind, if any.
    begin: Option<Position>,
    /// That record, or the newest one since, is to come once more: another one in its place means another log.
    checks: bool,
    /// The client may have lost its place.
    astray: bool,
    /// The offset that is read next.
    next: u64,
    /// Everything below is final.
    done: u64,
    /// The end of its log, when that was looked at.
    end: u64,
}

/// How the sources stand.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Figures {
    /// Records that are not final for this node, of all partitions.
    pub lag: u64,
    /// Those of them that were read.
    pub under_way: u64,
    /// Records read since the start.
    pub read: u64,
    /// Letters written by this one.
    pub letters: u64,
}

/// The sources of one node. Whoever owns the thread calls [`Self::round`] until it ends.
pub struct Sources {
    limits: Limits,
    topics: Vec<String>,
    reader: Reader,
    sources: BTreeMap<Place, Source>,
    /// Reads the letters of others.
    others: Reader,
    letters: Sender,
    /// Letters that were sent, by number.
    sent: BTreeMap<usize, (Place, u64)>,
    /// Letters that do not stand; tried again after a while.
    unwritten: Vec<(Place, u64)>,
    tried: Option<Instant>,
    numbers: usize,
    /// Records that came, and letters that stand.
    read: u64,
    written: u64,
    looked: Option<Instant>,
    /// Something has no partition that is served.
    missing: bool,
}

impl Source {
    /// The newest record that is known.
    fn newest(&self) -> Option<Position> {
        self.partition.newest().or(self.begin)
    }
}

impl Sources {
    /// Sources of some topics, read by nobody yet.
    pub fn new(
        connection: &Connection,
        group: &str,
        topics: &[&str],
        limits: Limits,
    ) -> Result<Self, KafkaError> {
        Ok(Self {
            limits,
            topics: topics.iter().map(|&topic| topic.to_owned()).collect(),
            reader: Reader::new(connection, group, false)?,
            sources: BTreeMap::new(),
            // A letter in a transaction that is aborted later would be none.
            others: Reader::new(connection, group, true)?,
            letters: Sender::new(connection)?,
            sent: BTreeMap::new(),
            unwritten: Vec::new(),
            tried: None,
            numbers: 0,
            read: 0,
            written: 0,
            looked: None,
            missing: false,
        })
    }

    /// How it stands; the ends of logs are looked at now and then.
    #[must_use]
    pub fn figures(&self) -> Figures {
        let mut figures = Figures { read: self.read, letters: self.written, ..Figures::default() };
        for source in self.sources.values() {
            let lag = source.end.max(source.next).saturating_sub(source.done);
            figures.lag = figures.lag.saturating_add(lag);
            figures.under_way = figures.under_way.saturating_add(source.next.saturating_sub(source.done));
        }
        figures
    }

    /// Goes on for a moment. `positions` are those of the state: asked for when a partition is begun.
    pub fn round(
        &mut self,
        news: &[News],
        positions: &dyn Fn(&Place) -> Result<Option<Position>, Unreadable>,
        intake: &mut dyn Intake,
    ) -> Result<(), RelayError> {
        // First, and without a way to fail: news do not come twice.
        let places: Vec<_> = self.sources.keys().cloned().collect();
        for one in news {
            match one {
                News::Answered(place) => self.step(place, Input::Answered, intake),
                News::Refused(place, offset, id, refusal) => {
                    self.step(place, Input::Refused(*offset, *id, refusal.clone()), intake);
                }
                News::All(input) => places.iter().for_each(|place| self.step(place, input.clone(), intake)),
            }
        }
        self.letters_go_on(intake);
        self.look(positions, intake)?;
        for _ in 0..TOGETHER {
            let Polled::Record(place, record) = self.others.poll(Duration::ZERO)? else { break };
            let topic = place.topic.strip_suffix(LETTERS).unwrap_or_default().to_owned();
            let Some(about) = read_letter(&record) else { continue };
            let place = Place { topic, partition: about.partition };
            self.step(&place, Input::Letter(about.offset, about.mark), intake);
        }
        let begun = Instant::now();
        for _ in 0..TOGETHER {
            match self.reader.poll(WAIT.saturating_sub(begun.elapsed()))? {
                Polled::Record(place, record) => self.read(&place, record, intake)?,
                Polled::OutOfRange | Polled::Gone => {
                    self.sources.values_mut().for_each(|source| source.astray = true);
                }
                Polled::Nothing => break,
            }
        }
        Ok(())
    }

    fn letters_go_on(&mut self, intake: &mut dyn Intake) {
        let mut refused = BTreeMap::new();
        for (number, written) in self.letters.acknowledged() {
            let Some((place, offset)) = self.sent.remove(&number) else { continue };
            match written {
                Ok(()) => {
                    self.written = self.written.saturating_add(1);
                    self.step(&place, Input::Written(offset), intake);
                }
                Err(error) => {
                    refused.insert(place.topic.clone(), error);
                    self.unwritten.push((place, offset));
                }
            }
        }
        for (topic, error) in refused {
            tracing::warn!(event = "letters_refused", topic, %error);
            say_refused(error.code(), &format!("{topic}{LETTERS}"), "");
        }
        if self.tried.is_none_or(|tried| tried.elapsed() >= AGAIN) {
            self.tried = Some(Instant::now());
            for (place, offset) in std::mem::take(&mut self.unwritten) {
                self.step(&place, Input::Unwritten(offset), intake);
            }
        }
    }

    /// Looks for partitions that are not read yet, and for those that the client has lost.
    fn look(
        &mut self,
        positions: &dyn Fn(&Place) -> Result<Option<Position>, Unreadable>,
        intake: &mut dyn Intake,
    ) -> Result<(), RelayError> {
        let astray = self.sources.values().any(|source| source.astray);
        let pause = if astray || self.missing { AGAIN } else { LOOK };
        if self.looked.is_some_and(|looked| looked.elapsed() < pause) {
            return Ok(());
        }
        // A broker that is away is not asked again at once: each question takes seconds, in which no news are heard.
        self.looked = self.looked.map(|_| Instant::now());
        self.missing = false;
        for topic in self.topics.clone() {
            let partitions = self.reader.partitions(&topic)?;
            self.leave(&topic, &partitions)?;
            for partition in partitions {
                let place = Place { topic: topic.clone(), partition };
                let looked = if self.sources.contains_key(&place) {
                    self.look_at(&place, intake)
                } else {
                    self.begin(&place, positions(&place)?.as_ref(), intake)
                };
                // One partition that does not answer holds up no other.
                if let Err(error) = looked {
                    tracing::warn!(event = "source", topic, partition, %error);
                }
            }
            let letters = format!("{topic}{LETTERS}");
            if self.looked.is_none() {
                for partition in self.others.partitions(&letters)? {
                    let place = Place { topic: letters.clone(), partition };
                    // Older ones are not missed: this node writes its own where it has to.
                    self.others.read(&place, self.reader.ends(&place)?.1)?;
                }
            }
        }
        self.looked = Some(Instant::now());
        Ok(())
    }

    /// Lets go of partitions that nobody serves any more. Should they come back, they are begun as after a start: it may be another log.
    fn leave(&mut self, topic: &str, served: &[u32]) -> Result<(), KafkaError> {
        let is_gone = |place: &&Place| place.topic == topic && !served.contains(&place.partition);
        let gone: Vec<_> = self.sources.keys().filter(is_gone).cloned().collect();
        self.missing |= served.is_empty() || !gone.is_empty();
        for place in gone {
            self.reader.leave(&place)?;
            self.sources.remove(&place);
        }
        Ok(())
    }

    /// Where a partition ends now. After the client has lost its place in one, it does not say in which: each is read on behind the
    /// newest record that is known, if that is still there.
    fn look_at(&mut self, place: &Place, intake: &mut dyn Intake) -> Result<(), KafkaError> {
        let (low, high) = self.reader.ends(place)?;
        let Some(source) = self.sources.get_mut(place) else { return Ok(()) };
        source.end = high;
        if !source.astray {
            return Ok(());
        }
        let begin = begin(source.newest().as_ref(), low, high);
        if begin.strange == Some(Strange::Replaced) {
            intake.strange(place, Strange::Replaced);
            return self.begin(place, None, intake);
        }
        self.reader.read(place, begin.offset)?;
        self.reader.pause(place, source.partition.is_paused())?;
        begin.strange.into_iter().for_each(|strange| intake.strange(place, strange));
        (source.checks, source.astray, source.next) = (begin.known.is_some(), false, begin.offset);
        Ok(())
    }

    fn begin(
        &mut self,
        place: &Place,
        position: Option<&Position>,
        intake: &mut dyn Intake,
    ) -> Result<(), KafkaError> {
        let (low, high) = self.reader.ends(place)?;
        let begin = begin(position, low, high);
        self.reader.read(place, begin.offset)?;
        self.reader.pause(place, false)?;
        begin.strange.into_iter().for_each(|strange| intake.strange(place, strange));
        // What was said of another log's records says nothing of these.
        self.sent.retain(|_, (sent, _)| sent != place);
        self.unwritten.retain(|(unwritten, _)| unwritten != place);
        let (checks, next) = (begin.known.is_some(), begin.offset);
        let source = Source {
            partition: Partition::new(self.limits),
            begin: position.copied().filter(|_| checks),
            checks,
            astray: false,
            next,
            done: next,
            end: high,
        };
        self.sources.insert(place.clone(), source);
        Ok(())
    }

    fn read(&mut self, place: &Place, record: Record, intake: &mut dyn Intake) -> Result<(), RelayError> {
        // What comes before the place is found again may be of another log, and comes once more.
        let Some(source) = self.sources.get_mut(place).filter(|source| !source.astray) else { return Ok(()) };
        source.next = record.offset.saturating_add(1);
        self.read = self.read.saturating_add(1);
        if std::mem::take(&mut source.checks) {
            let newest = source.newest();
            if newest.is_some_and(|known| (record.offset, record.mark()) == (known.offset.get(), known.mark))
            {
                return Ok(());
            }
            // Should the broker not answer now, it is found out again.
            source.astray = true;
            self.begin(place, None, intake)?;
            intake.strange(place, Strange::Replaced);
            return Ok(());
        }
        let claim = claim(&record);
        let decided = claim.as_ref().map_or(Ok(false), |claim| intake.is_decided(claim))?;
        let rank = intake.rank(place.partition);
        self.step(place, Input::Read { record, claim, decided, rank }, intake);
        Ok(())
    }

    fn step(&mut self, place: &Place, input: Input, intake: &mut dyn Intake) {
        let Some(source) = self.sources.get_mut(place) else { return };
        let (mut unwritten, mut refused) = (Vec::new(), Ok(()));
        for effect in source.partition.step(input) {
            let done = match effect {
                Effect::Submit(record) => {
                    // What could be read once can be read again.
                    if let (Ok(claim), Ok(event)) = (claim(&record), signed_event(&record)) {
                        intake.submit(place, record.offset, claim.id, event.into_owned());
                    }
                    Ok(())
                }
                Effect::Bury(record, refusal) => {
                    self.numbers = self.numbers.wrapping_add(1);
                    let letter = letter(&place.topic, place.partition, &record, &refusal);
                    let sent = self.letters.send(&format!("{}{LETTERS}", place.topic), &letter, self.numbers);
                    if sent.is_ok() {
                        self.sent.insert(self.numbers, (place.clone(), record.offset));
                    } else {
                        unwritten.push(record.offset);
                    }
                    sent
                }
                Effect::Pause => self.reader.pause(place, true),
                Effect::Resume => self.reader.pause(place, false),
                Effect::Moved(position) => {
                    intake.moved(place, position);
                    source.done = position.offset.get().saturating_add(1);
                    self.reader.show(place, source.done)
                }
            };
            refused = refused.and(done);
        }
        if let Err(error) = refused {
            tracing::warn!(event = "source", topic = place.topic, partition = place.partition, %error);
        }
        self.unwritten.extend(unwritten.into_iter().map(|offset| (place.clone(), offset)));
    }
}
