//! Tests of the lingering, with a feed that plays a script and a chain that decides each event at
//! once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cybermesh_kafka::source::Record;
use cybermesh_producer::UnsignedEvent;
use cybermesh_proto::{Code, Digest, Kid, Outcome};
use futures::future::BoxFuture;

use super::*;
use crate::Settings;
use crate::cursor::StreamOrigin;

const SETTINGS: &str = "network = 'n'\ntenant = 't'\n[[source]]\nfile = 'log'\nnumber = 1
    [source.event]\ntype = 'A.B.v1'\nentity_kind = 'host'\nconfidence_bp = 1\nseverity_id = '${record.severity}'\nentity_value = 'a'";

/// The number of events in each batch.
#[derive(Clone, Default)]
struct Batches(Arc<Mutex<Vec<usize>>>);

impl ChainStream for Batches {
    fn producer(&self) -> Kid {
        Kid(Digest::ZERO)
    }

    fn highest_seq(&self) -> LocalBoxFuture<'_, u64> {
        Box::pin(async { 0 })
    }

    fn conditions(&self, _: Vec<String>) -> LocalBoxFuture<'_, Conditions> {
        Box::pin(async { Conditions::default() })
    }

    fn settle(
        &self,
        events: Vec<UnsignedEvent>,
    ) -> BoxFuture<'static, Result<Vec<SubmitResult>, Failure>> {
        lock(&self.0).push(events.len());
        let result = SubmitResult::Decided {
            outcome: Outcome::of(Code::EventApplied),
            height: 1,
        };
        Box::pin(async move { Ok(vec![result; events.len()]) })
    }
}

/// Each read returns the records with the next list of severities. `None` is a crash. After an
/// empty list, the script goes on only when the delivery waits for an arrival.
struct Script {
    is_paused: AtomicBool,
    reads: VecDeque<Option<Vec<u32>>>,
    records: u64,
    /// The last record that the stored position has passed.
    finished: u64,
}

impl Feed for Script {
    type Error = Failure;

    async fn read(
        &mut self,
        _: &mut Cursor,
        _: Option<Location>,
    ) -> Result<Vec<WindowItem>, Failure> {
        if self.is_paused.load(Ordering::Relaxed) {
            return Ok(Vec::new());
        }
        let next = self.reads.pop_front().unwrap_or(Some(Vec::new()));
        self.is_paused.store(
            next == Some(Vec::new()) && !self.reads.is_empty(),
            Ordering::Relaxed,
        );
        let mut items = Vec::new();
        for severity in next.ok_or_else(|| Failure::usage("crash", ""))? {
            self.records += 1;
            let value = Some(format!(r#"{{"severity": {severity}}}"#).into_bytes());
            items.push(WindowItem::new(
                Location(0, self.records),
                Record {
                    value,
                    time_ms: now_ms(),
                    ..Record::default()
                },
            ));
        }
        Ok(items)
    }

    async fn arrival(&self) {
        if !self.is_paused.swap(false, Ordering::Relaxed) {
            pending::<()>().await;
        }
    }

    async fn reserve(&mut self, _: &Cursor) -> Result<(), Failure> {
        Ok(())
    }

    async fn finish(&mut self, cursor: &Cursor, _: &Finished) -> Result<(), Failure> {
        self.finished = cursor.after.1;
        Ok(())
    }

    fn place(&self, item: &WindowItem) -> String {
        item.position.to_string()
    }
}

/// Plays each script in a drain of its own. Returns the sizes of the batches, and the stored
/// position.
async fn deliver(linger_ms: u64, scripts: Vec<Vec<Option<Vec<u32>>>>) -> (Vec<usize>, u64) {
    let directory = tempfile::tempdir().unwrap();
    let mapping = Settings::parse(SETTINGS).unwrap().direct.remove(0).mapping;
    let dead_letters = DeadLetters::new(directory.path().join("dead"), "log", &mapping);
    let batches = Batches::default();
    let delivery = Delivery::new(
        dead_letters,
        Box::new(batches.clone()),
        linger_ms.try_into().unwrap(),
    );

    let origin = StreamOrigin {
        producer: Kid(Digest::ZERO),
        mapping: "m".into(),
    };
    let mut window = Window::new(Cursor::new(Location::default(), origin), 64);
    let mut feed = Script {
        is_paused: AtomicBool::new(false),
        reads: VecDeque::new(),
        records: 0,
        finished: 0,
    };
    for script in scripts {
        let crashes = script.contains(&None);
        feed.reads = script.into();
        assert_eq!(
            delivery.drain(&mut feed, &mut window).await.is_err(),
            crashes
        );
    }
    (lock(&batches.0).clone(), feed.finished)
}

#[tokio::test]
async fn first_record_leaves_at_once_and_later_ones_wait_for_a_critical_one_or_a_full_batch() {
    let pause = || Some(Vec::new());
    let until_critical = vec![
        Some(vec![1]),
        pause(),
        Some(vec![1, 1]),
        pause(),
        Some(vec![5]),
    ];
    let until_full = vec![Some(vec![1; 200]), pause(), Some(vec![1; 56])];
    let scripts = vec![vec![Some(vec![1])], until_critical, until_full];
    assert_eq!(deliver(5000, scripts).await, (vec![1, 4, 256], 261));
}

#[tokio::test]
async fn lingering_record_leaves_at_the_end_of_the_period_without_a_further_one() {
    assert_eq!(
        deliver(50, vec![vec![Some(vec![1]), Some(vec![1])]]).await,
        (vec![1, 1], 2)
    );
}

#[tokio::test]
async fn position_never_passes_a_lingering_record() {
    let crash = vec![Some(vec![1, 1]), Some(Vec::new()), None];
    assert_eq!(
        deliver(5000, vec![vec![Some(vec![1])], crash]).await,
        (vec![1], 1)
    );
}
