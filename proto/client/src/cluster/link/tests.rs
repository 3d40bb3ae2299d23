//! Tests how a `Load` call matches a node's replies, honest or not, with its bundles.

use cybermesh_effects::{Account, BEGIN_MS, items};

use super::*;

/// The height of all reported outcomes.
const HEIGHT: u64 = 7;

/// Returns the request for a bundle of two events, and the receiver of its report.
fn request() -> (LoadRequest, oneshot::Receiver<BundleReport>) {
    let producer = Account::producer("det-1", "acme");
    let events = [1, 2].map(|seq| items::event(&producer, 0, seq, BEGIN_MS, "user", "ann"));
    let bundle = items::bundle(&producer, &events).bundle().unwrap().clone();
    let (answer, answered) = oneshot::channel();
    ((Arc::new(bundle), answer), answered)
}

/// Sends a bundle of two events. The bundles of a call are numbered from 0.
fn send(call: &mut LoadCall) -> oneshot::Receiver<BundleReport> {
    let (request, answered) = request();
    assert_eq!(call.message(vec![request]).bundles.len(), 1);
    answered
}

/// What a node reports about one event.
struct Reported {
    bundle: u64,
    position: u32,
    outcome: u32,
    certified: u64,
}

impl Reported {
    fn reply(self) -> pb::LoadReply {
        let applied = pb::Applied {
            height: HEIGHT,
            numbers: vec![self.bundle],
            positions: vec![self.position],
            outcomes: vec![self.outcome],
        };
        pb::LoadReply {
            applied: vec![applied],
            certified: self.certified,
            ..Default::default()
        }
    }
}

/// Reports the first event of the first bundle as applied and certified.
fn applied() -> Reported {
    Reported {
        bundle: 0,
        position: 0,
        outcome: Code::EventApplied.number().into(),
        certified: HEIGHT,
    }
}

#[test]
fn bundle_is_answered_when_all_its_own_outcomes_are_certified() {
    let mut call = LoadCall::default();
    let mut first = send(&mut call);
    let mut second = send(&mut call);

    let uncertified = Reported {
        bundle: 1,
        certified: HEIGHT - 1,
        ..applied()
    };
    call.on_reply(pb::LoadReply {
        outcomes_since_ms: 5,
        ..Reported {
            position: 1,
            ..uncertified
        }
        .reply()
    });
    call.on_reply(uncertified.reply());
    assert!(second.try_recv().is_err());

    call.on_reply(pb::LoadReply {
        certified: HEIGHT,
        ..Default::default()
    });
    let report = second.try_recv().unwrap();
    assert_eq!(
        report.outcomes[&1],
        (Outcome::of(Code::EventApplied), HEIGHT)
    );
    assert_eq!(report.outcomes_since_ms, 5);
    assert!(first.try_recv().is_err());
}

#[test]
fn unknown_outcome_answers_its_bundle_and_is_not_applied() {
    let mut call = LoadCall::default();
    let mut answered = send(&mut call);

    call.on_reply(
        Reported {
            position: 0,
            outcome: 60_000,
            ..applied()
        }
        .reply(),
    );
    call.on_reply(
        Reported {
            position: 1,
            outcome: 60_000,
            ..applied()
        }
        .reply(),
    );

    let (outcome, _) = answered.try_recv().unwrap().outcomes[&0];
    assert_eq!(outcome.to_string(), "60000");
    assert!(!outcome.is_applied());
}

/// Sends a bundle, and reports its first event. Asserts that the lie does not pass for the outcome
/// of the second.
#[track_caller]
fn assert_ignored(lie: Reported) {
    let mut call = LoadCall::default();
    let _answered = send(&mut call);
    call.on_reply(applied().reply());

    call.on_reply(
        Reported {
            certified: u64::MAX,
            ..lie
        }
        .reply(),
    );
    assert_eq!(call.open.len(), 1);
    assert_eq!(call.open[&0].report.outcomes.len(), 1);
}

#[test]
fn repeated_outcome_answers_no_bundle() {
    assert_ignored(applied());
}

#[test]
fn made_up_position_or_bundle_answers_no_bundle() {
    assert_ignored(Reported {
        position: 2,
        ..applied()
    });
    assert_ignored(Reported {
        position: u32::MAX,
        ..applied()
    });
    assert_ignored(Reported {
        bundle: 1,
        position: 1,
        ..applied()
    });
    assert_ignored(Reported {
        bundle: u64::MAX,
        position: 1,
        ..applied()
    });
}

#[test]
fn outcome_that_is_not_final_answers_no_bundle() {
    assert!(!Outcome::of(Code::AuthnDenyRevoked).is_final());
    assert_ignored(Reported {
        position: 1,
        outcome: Code::AuthnDenyRevoked.number().into(),
        ..applied()
    });
}

#[test]
fn outcome_beyond_16_bits_answers_no_bundle() {
    assert_ignored(Reported {
        position: 1,
        outcome: applied().outcome + 0x1_0000,
        ..applied()
    });
    assert_ignored(Reported {
        position: 1,
        outcome: u32::MAX,
        ..applied()
    });
}

#[test]
fn hostile_refusal_is_cut_and_blames_no_event() {
    let mut call = LoadCall::default();
    let mut answered = send(&mut call);

    let refused = pb::Refused {
        code: u32::MAX,
        note: "€".repeat(9000),
        event: Some(256),
        ..Default::default()
    };
    call.on_reply(pb::LoadReply {
        refused: vec![refused],
        ..Default::default()
    });

    let expected = Refusal::new(Code::WireVersion, "€".repeat(512));
    assert_eq!(answered.try_recv().unwrap().refusal, Some(expected));
}

#[test]
fn cancelled_requests_take_no_number_and_no_memory() {
    let mut call = LoadCall::default();

    // The first request is cancelled after it was sent, and the second one before.
    drop(send(&mut call));
    let (cancelled, answered) = request();
    drop(answered);
    assert!(call.message(vec![cancelled]).bundles.is_empty());

    let _answered = send(&mut call);
    let open: Vec<_> = call.open.into_keys().collect();
    assert_eq!(open, [1]);
}
