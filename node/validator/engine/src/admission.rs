//! The `admission` thread, which validates submitted items and passes them to the mempool thread.
//!
//! The thread checks submissions in groups, because batch verification of signatures is cheaper. A
//! large group is split among several threads. Invalid items, and items that can no longer take
//! effect ([`spent`]), are answered here and never reach the mempool.

use std::thread::park_timeout;
use std::time::{Duration, Instant};

use cybermesh_mempool::{CheckError, CheckedItem};
use cybermesh_model::parallel::map_parts;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::{Code, Refusal};
use tokio::sync::oneshot;

use crate::handle::{AdmissionReply, Admitted, Submission};
use crate::messages::MempoolMsg;
use crate::registry::StateRegistry;
use crate::shared::Shared;
use crate::spent::{self, FreshSeqs, Spent};

/// A group has at most 256 submissions. Larger groups are hardly cheaper per signature, and delay
/// their first submission.
const GROUP_MAX: usize = 256;
/// A group ends early at 4 MiB, because its bytes no longer count against any queue limit.
const GROUP_BYTES_MAX: usize = 4 * 1024 * 1024;
/// While submissions come in quick succession, a group that has emptied the queues delays the next
/// one until 5 ms after its start. A signature costs three times as much alone as in a large group.
const GROUP_INTERVAL: Duration = Duration::from_millis(5);
/// A submission that follows a pause of 1 ms delays no other. The next group would be too small to
/// be worth a wait.
const QUIET: Duration = Duration::from_millis(1);
/// A thread checks at least 128 KiB, which takes ten times as long as starting the thread.
const PART_BYTES_MIN: usize = 128 * 1024;

/// Runs the thread until the engine stops. A group is checked on up to `threads` threads.
pub(crate) fn run(shared: &Shared, threads: usize) {
    let mut in_flight = None::<oneshot::Receiver<()>>;
    let mut idle_since = Instant::now();
    while let Some(first) = shared.submissions.take() {
        let begin = Instant::now();
        let group = take_group(shared, first);
        let is_busy = group.len() > 1 || begin < idle_since + QUIET;
        let has_backlog = shared.submissions.depth() > 0;

        let admitted = check(shared, group, threads);
        if !admitted.is_empty() {
            // The mempool thread gets one group at a time, and drops `done` when it has handled the
            // group. If that thread is slow, submissions wait in their bounded queues.
            let (done, handled) = oneshot::channel();
            if let Some(previous) = in_flight.replace(handled) {
                drop(previous.blocking_recv());
            }
            shared.mempool.send(MempoolMsg::Admit(admitted, done));
        }

        // The pause lets the next group grow, which makes each of its signatures cheaper.
        if is_busy && !has_backlog {
            park_timeout(GROUP_INTERVAL.saturating_sub(begin.elapsed()));
        }
        idle_since = Instant::now();
    }
}

/// Counts a refusal and sends it to the submitter, if the submitter is still waiting.
pub(crate) fn refuse(shared: &Shared, answer: AdmissionReply, refusal: Refusal) {
    shared
        .metrics
        .refused
        .with_label_values(&["submission", refusal.code.name()])
        .inc();
    drop(answer.send(Err(refusal)));
}

/// Takes a group of submissions that begins with `first`.
fn take_group(shared: &Shared, first: Submission) -> Vec<(Item, AdmissionReply)> {
    let mut group = Vec::new();
    let mut bytes = 0;
    let mut submission = first;
    for taken in 1.. {
        bytes += submission.bytes.len();
        match submission.kind.item(submission.bytes) {
            Some(item) => group.push((item, submission.answer)),
            None => {
                let refusal = Refusal::new(Code::WireTooLarge, "the item exceeds the maximum size");
                refuse(shared, submission.answer, refusal);
            }
        }

        if taken >= GROUP_MAX || bytes >= GROUP_BYTES_MAX {
            break;
        }
        let Some(next) = shared.submissions.try_take() else {
            break;
        };
        submission = next;
    }
    group
}

/// Checks items on up to `threads` threads. The results have the order of the items.
fn check_items(
    shared: &Shared,
    items: &[Item],
    threads: usize,
) -> Vec<Result<CheckedItem, CheckError>> {
    let bytes: usize = items.iter().map(|item| item.bytes().len()).sum();
    let parts = (bytes / PART_BYTES_MIN).min(threads);
    let registry = StateRegistry::new(shared);
    let reg = shared.certified_height();
    map_parts(parts, items, &|part| {
        registry.checker().check_items(part.to_vec(), reg)
    })
}

/// Returns the admissible items of a group, and answers the other submissions.
fn check(
    shared: &Shared,
    group: Vec<(Item, AdmissionReply)>,
    threads: usize,
) -> Vec<(CheckedItem, AdmissionReply)> {
    let (items, answers): (Vec<_>, Vec<_>) = group.into_iter().unzip();

    // The checks of an old binary would refuse items for good that other nodes accept.
    if let Some(reason) = shared.upgrade_needed() {
        for answer in answers {
            refuse(
                shared,
                answer,
                Refusal::new(Code::NodeNotReady, reason.clone()),
            );
        }
        return Vec::new();
    }

    let chain = shared.genesis.chain();
    let mut fresh = FreshSeqs::default();
    let results = check_items(shared, &items, threads);
    let mut admitted = Vec::new();
    for (checked, answer) in results.into_iter().zip(answers) {
        let item = match checked {
            Ok(item) => item,
            Err(CheckError::Refused(refusal)) => {
                refuse(shared, answer, refusal);
                continue;
            }
            Err(CheckError::Wait(height)) => {
                let note = format!("this node has not applied height {height} yet");
                refuse(shared, answer, Refusal::new(Code::NodeNotReady, note));
                continue;
            }
            // The submitters learn of a halt when their channels are dropped.
            Err(CheckError::Unreadable(reason)) => {
                shared.halt(reason.0);
                return Vec::new();
            }
        };

        let Some(spent) = shared.or_halt(spent::check(&shared.state, chain, &item, &mut fresh))
        else {
            return Vec::new();
        };
        match spent {
            Spent::No => match shared.signer_outage() {
                None => admitted.push((item, answer)),
                // A node that cannot sign a batch sends the submitter to another node.
                Some(outage) => refuse(shared, answer, Refusal::new(Code::NodeNotReady, outage)),
            },
            // The submitter may no longer be waiting.
            Spent::Decided => drop(answer.send(Ok(Admitted {
                id: item.id(),
                ids: item.ids(),
                known: true,
            }))),
            Spent::Refused(refusal) => refuse(shared, answer, refusal),
        }
    }
    admitted
}

#[cfg(test)]
mod tests {
    use cybermesh_fixtures::events::{anomaly, bundle, signed};
    use cybermesh_keys::sign_statement;
    use cybermesh_proto::consensus::{ItemKind, LogReportStatement, LogState};
    use cybermesh_proto::wire::encode_canonical;
    use cybermesh_proto::{Count, Digest, Epoch, ValidatorIndex};

    use super::*;
    use crate::handle::ItemSender;
    use crate::mailbox::Taken;
    use crate::test_node::TestNode;

    /// Returns a report signed by the test node.
    fn report(node: &TestNode) -> Vec<u8> {
        let chain = node.shared.genesis.chain();
        let committee = node.shared.committees.current().unwrap();
        let audit_log = LogState {
            size: Count::new(1),
            root: Digest::ZERO,
        };
        let supported = cybermesh_proto::Supported::by_this_binary();
        let statement = LogReportStatement {
            chain,
            epoch: Epoch::ZERO,
            report_seq: Count::new(1),
            audit_log,
            supported,
        };
        let me = ValidatorIndex::default();
        let signer = &*node.members[0].signer;
        encode_canonical(&sign_statement(statement, me, committee.scheme, signer).unwrap())
    }

    #[test]
    fn flooding_client_does_not_delay_reports_or_other_clients() {
        let node = TestNode::new();
        let put = |from, kind, bytes| {
            let (answer, answered) = oneshot::channel();
            node.shared
                .submissions
                .put(
                    from,
                    Submission {
                        kind,
                        bytes,
                        answer,
                    },
                )
                .map(|()| answered)
        };
        let junk = || put(ItemSender::Connection(1), ItemKind::Event, vec![0]);
        let flood: Vec<_> = std::iter::from_fn(|| junk().ok()).collect();
        assert!(flood.len() > 20_000, "{}", flood.len());
        assert_eq!(junk().unwrap_err().code, Code::MempoolFull);
        let event = |seq| signed(&anomaly(&node.producer, seq), &node.producer);
        let others = [
            put(
                ItemSender::Principal(Digest::ZERO),
                ItemKind::Event,
                event(1),
            )
            .unwrap(),
            put(ItemSender::Reports, ItemKind::Report, report(&node)).unwrap(),
            put(ItemSender::Connection(2), ItemKind::Event, event(2)).unwrap(),
        ];
        let first = node.shared.submissions.try_take().unwrap();
        let admitted = check(&node.shared, take_group(&node.shared, first), 1);
        assert_eq!(
            admitted.len(),
            others.len(),
            "the first group must contain all other submitters"
        );
    }

    #[test]
    fn group_that_is_split_among_threads_keeps_its_order_and_its_refusals() {
        let node = TestNode::new();
        let item = |first: u64| {
            let events: Vec<_> = (first..first + 200)
                .map(|seq| anomaly(&node.producer, seq))
                .collect();
            ItemKind::Event
                .item(bundle(&node.producer, &events))
                .unwrap()
        };
        let mut items: Vec<_> = (0..8).map(|number| item(1 + 200 * number)).collect();
        items.insert(6, ItemKind::Event.item(vec![0]).unwrap());
        assert!(items.iter().map(|item| item.bytes().len()).sum::<usize>() > 3 * PART_BYTES_MIN);

        let results = check_items(&node.shared, &items, 3);
        assert!(results[6].is_err(), "the junk is refused in its place");
        let checked: Vec<_> = results
            .into_iter()
            .map(|item| Some(item.ok()?.id()))
            .collect();
        let expected: Vec<_> = items.iter().map(|item| item.identity().ok()).collect();
        assert_eq!(checked, expected);
    }

    #[test]
    fn stalled_mempool_leaves_submissions_in_their_bounded_queues() {
        let node = TestNode::new();
        let event = signed(&anomaly(&node.producer, 1), &node.producer);
        for bytes in [event, vec![0]].into_iter().cycle().take(3 * GROUP_MAX) {
            let submission = Submission {
                kind: ItemKind::Event,
                bytes,
                answer: oneshot::channel().0,
            };
            node.shared
                .submissions
                .put(ItemSender::Principal(Digest::ZERO), submission)
                .unwrap();
        }
        let take = |seconds| {
            node.shared
                .mempool
                .take(Some(Instant::now() + Duration::from_secs(seconds)))
        };
        let (while_busy, afterwards) = std::thread::scope(|scope| {
            scope.spawn(|| run(&node.shared, 1));
            let first = take(60);
            // As long as the test holds the first group, the mempool counts as busy.
            let while_busy = matches!(take(1), Taken::Item(_));
            drop(first);
            let afterwards = matches!(take(60), Taken::Item(_));
            node.shared.close();
            (while_busy, afterwards)
        });
        assert!(!while_busy, "a second group has overtaken the first");
        assert!(afterwards, "the second group has not followed");
    }
}
