//! A lying bridge. It sees the logs and writes to them without any delay, so it wins every race that it enters.

use cybermesh_fixtures::rng::Rng;
use cybermesh_ingest::relay::OutboundRecord;
use cybermesh_proto::Height;
use cybermesh_verify::Partition;

use super::bus::ModelBroker;
use super::chain::Chain;

#[derive(Clone, Copy, Debug)]
pub enum Lie {
    /// Writes one record in each interval of this many ms, so that the others see no stall.
    Trickle(u64),
    /// Trickles, but races ahead whenever an honest bridge writes, so that this bridge yields.
    Race(u64),
    /// Writes everything at once, except the records of one partition.
    Starve(Partition),
    /// Writes replayed, premature, altered and misplaced records.
    Forge,
    /// Writes more junk than a bridge can read, to one partition or to all.
    Flood(Option<Partition>),
}

pub struct Liar {
    lie: Lie,
    /// The liar has nothing to write below this height.
    height: Height,
    next_ms: u64,
    /// The number of honest records at the liar's last step.
    seen: u64,
}

impl Liar {
    pub const fn new(lie: Lie) -> Self {
        Self { lie, height: Height::ZERO, next_ms: 0, seen: 0 }
    }

    pub fn step(
        &mut self,
        chain: &Chain,
        broker: &mut ModelBroker,
        certified: Height,
        now_ms: u64,
        rng: &mut Rng,
    ) {
        let honest = broker.written - std::mem::replace(&mut self.seen, broker.written);
        let count = match self.lie {
            Lie::Race(_) if honest > 0 => 2,
            Lie::Trickle(interval_ms) | Lie::Race(interval_ms) if now_ms >= self.next_ms => {
                self.next_ms = now_ms + interval_ms;
                1
            }
            Lie::Trickle(_) | Lie::Race(_) => 0,
            Lie::Starve(_) => usize::MAX,
            Lie::Forge => return forge(chain, broker, certified, rng),
            Lie::Flood(target) => {
                for (_, log) in broker.logs.iter_mut().filter(|(one, _)| target.is_none_or(|it| it == **one))
                {
                    log.values.resize(log.values.len() + if target.is_some() { 40 } else { 4 }, Vec::new());
                }
                0
            }
        };
        for _ in 0..count {
            let Some(record) = self.next_record(chain, broker, certified) else { break };
            broker.write(record);
        }
    }

    /// Returns the oldest certified record that the broker lacks.
    fn next_record<'a>(
        &mut self,
        chain: &'a Chain,
        broker: &ModelBroker,
        certified: Height,
    ) -> Option<&'a OutboundRecord> {
        while self.height <= certified {
            let is_wanted = |record: &&OutboundRecord| {
                !matches!(self.lie, Lie::Starve(starved) if starved == record.partition)
                    && !broker.logs[&record.partition].seqs.contains(&record.seq)
            };
            if let Some(record) = chain.records_of(self.height).iter().find(is_wanted) {
                return Some(record);
            }
            self.height = self.height.next();
        }
        None
    }
}

fn forge(chain: &Chain, broker: &mut ModelBroker, certified: Height, rng: &mut Rng) {
    // The newest heights hold the records whose proofs and predecessors may still be unwritten.
    let age = if rng.once_in(2) { rng.below(3) } else { rng.below(certified.get()) };
    let records = chain.records_of(Height::new(certified.get() - age));
    if records.is_empty() || !rng.once_in(5) {
        return;
    }
    let record = rng.pick(records);
    match rng.below(4) {
        0 => {
            // A changed byte in the second half of a commits record could hit a signature, which no test checks.
            let mut value = record.value.clone();
            let index = rng.index(value.len().min(100));
            value[index] ^= 1;
            broker.log(record.partition).values.push(value);
        }
        1 => {
            let others: Vec<_> = chain.topics.partitions().filter(|one| *one != record.partition).collect();
            broker.log(*rng.pick(&others)).values.push(record.value.clone());
        }
        _ => {
            broker.write(record);
        }
    }
}
