//! Feeds the replies of four nodes to a read, and checks which one wins.

use cybermesh_proto::{DecisionHash, Digest, Epoch, Height};

use super::*;

const NOW_MS: u64 = 1_000_000_000;

/// A read that begins now, with one node or with all.
struct Read(Reading);

impl Read {
    fn new() -> Self {
        Self(Reading::new(4, Position::default(), NOW_MS, false))
    }

    fn of_all() -> Self {
        Self(Reading::new(4, Position::default(), NOW_MS, true))
    }

    /// Adds the replies, and returns what follows each.
    fn gets(&mut self, replies: impl IntoIterator<Item = Reply>) -> Vec<Step> {
        replies
            .into_iter()
            .map(|reply| self.0.add(reply, NOW_MS))
            .collect()
    }

    fn winner(&self) -> Result<usize, Option<Code>> {
        self.0
            .verdict()
            .winner
            .map_err(|failure| failure.refusal_code())
    }

    fn skipped(&self) -> Vec<usize> {
        self.0
            .verdict()
            .skipped
            .iter()
            .map(|(index, _)| *index)
            .collect()
    }
}

/// Returns an answer with a state of so many seconds ago. The chain makes a block each second.
fn answer(age_s: i64) -> Reply {
    let time_ms = NOW_MS.saturating_sub_signed(age_s * 1000);
    Reply {
        position: Some(Position {
            epoch: Epoch::new(1),
            height: Height::new(time_ms / 1000),
            time_ms,
        }),
        ..Reply::default()
    }
}

fn failed(error: ClientError) -> Reply {
    Reply {
        failure: Some(error.into()),
        ..Reply::default()
    }
}

fn down() -> Reply {
    failed(ClientError::unreachable("node", "down"))
}

fn refusal(code: Code) -> Reply {
    failed(ClientError::refused("node", Refusal::new(code, "")))
}

fn with_clock(reply: Reply, ahead_s: i64) -> Reply {
    Reply {
        clock_ahead_ms: Some(ahead_s * 1000),
        ..reply
    }
}

#[test]
fn answer_of_15_seconds_ago_needs_no_second_node() {
    let mut read = Read::new();
    assert_eq!(read.gets([answer(15)]), [Step::Finish]);
    assert_eq!((read.winner(), read.0.verdict().old_ms), (Ok(0), None));
}

#[test]
fn old_or_early_answer_leads_to_the_newest_of_three() {
    for (first, winner) in [(answer(16), 2), (answer(-6), 0)] {
        let mut read = Read::new();
        assert_eq!(
            read.gets([first, answer(1), answer(0)]),
            [Step::AskAll, Step::AskAll, Step::Finish]
        );
        assert_eq!(read.winner(), Ok(winner));
    }
}

#[test]
fn failed_and_stale_nodes_are_named_but_one_that_lags_a_little_is_not() {
    let mut read = Read::of_all();
    read.gets([down(), answer(20), answer(2), answer(0)]);
    assert_eq!((read.winner(), read.skipped()), (Ok(3), vec![0, 1]));
}

#[test]
fn answer_below_a_state_that_the_client_has_seen_is_passed_over() {
    let mut read = Read(Reading::new(4, answer(1).position.unwrap(), NOW_MS, false));
    assert_eq!(
        read.gets([answer(2), answer(1)]),
        [Step::AskNext, Step::Finish]
    );
    assert_eq!((read.winner(), read.skipped()), (Ok(1), vec![]));
}

#[test]
fn one_refusal_does_not_end_a_read() {
    let mut read = Read::new();
    assert_eq!(
        read.gets([refusal(Code::AuthzDenyPermission)]),
        [Step::AskNext]
    );
    assert_eq!(read.0.patience(), None);
    assert_eq!(read.gets([answer(0)]), [Step::Finish]);
    assert_eq!((read.winner(), read.skipped()), (Ok(1), vec![0]));
}

#[test]
fn three_denials_are_reported_once_although_a_stale_node_still_answers() {
    let mut read = Read::new();
    let denial = refusal(Code::AuthzDenyPermission);
    read.gets([answer(60), denial.clone(), denial.clone(), denial]);
    assert_eq!(
        (read.winner(), read.skipped()),
        (Err(Some(Code::AuthzDenyPermission)), vec![])
    );
}

#[test]
fn stale_node_cannot_revive_what_the_others_no_longer_have() {
    let mut read = Read::new();
    let missing = Reply {
        position: answer(0).position,
        ..refusal(Code::ApiNotFound)
    };
    read.gets([answer(60), missing.clone(), missing.clone(), missing]);
    assert_eq!(
        (read.winner(), read.skipped()),
        (Err(Some(Code::ApiNotFound)), vec![0])
    );
}

#[test]
fn last_node_with_old_data_gets_time_after_three_have_pruned_it() {
    let mut read = Read::new();
    let pruned = refusal(Code::ApiPruned);
    assert_eq!(
        read.gets([pruned.clone(), pruned.clone(), pruned]),
        [Step::AskNext; 3]
    );
    assert_eq!(read.0.patience(), Some(Duration::from_secs(15)));
}

#[test]
fn conclusion_from_a_newer_state_beats_an_older_success() {
    let mut read = Read::of_all();
    let no_rule = Reply {
        failure: Some(Failure::not_found("no rule")),
        ..answer(0)
    };
    read.gets([answer(3), no_rule, answer(3)]);
    assert_eq!(read.winner(), Ok(1));
}

#[test]
fn stopped_chain_gives_the_newest_answer_with_its_age() {
    let mut read = Read::new();
    read.gets([answer(21), down(), answer(20), down()]);
    assert_eq!(
        (read.winner(), read.0.verdict().old_ms),
        (Ok(2), Some(20_000))
    );
}

#[test]
fn pause_of_an_idle_chain_is_not_called_old_if_three_nodes_confirm_it() {
    for (age_s, old_ms) in [(25, None), (31, Some(31_000))] {
        let mut read = Read::new();
        read.gets([answer(age_s), answer(age_s), answer(age_s)]);
        assert_eq!(read.0.verdict().old_ms, old_ms);
    }
}

#[test]
fn fork_of_retired_keys_loses_to_two_honest_nodes() {
    let end = |height| EpochEnd {
        height: Height::new(height),
        decision: DecisionHash(Digest::ZERO),
        next_validators: Digest::ZERO,
    };
    let honest = Reply {
        ends: vec![end(7)],
        ..answer(1)
    };
    let forged = Reply {
        ends: vec![end(8), end(9)],
        ..answer(-3600)
    };

    let mut read = Read::of_all();
    assert_eq!(
        read.gets([forged, honest.clone(), honest.clone()]),
        [Step::AskAll; 3]
    );
    read.gets([honest]);
    assert_eq!((read.winner(), read.skipped()), (Ok(1), vec![0]));
}

#[test]
fn node_that_withholds_rows_loses_to_two_that_show_them() {
    let mut read = Read::of_all();
    read.gets([
        Reply {
            was_denied: true,
            ..answer(0)
        },
        answer(1),
        answer(1),
        answer(1),
    ]);
    assert_eq!((read.winner(), read.skipped()), (Ok(1), vec![0]));
}

#[test]
fn answer_that_withholds_rows_needs_a_second_node() {
    let partial = Reply {
        was_denied: true,
        ..answer(0)
    };
    for (second, skipped) in [(answer(0), vec![0]), (partial.clone(), vec![])] {
        let mut read = Read::new();
        assert_eq!(
            read.gets([partial.clone(), second]),
            [Step::AskNext, Step::Finish]
        );
        assert_eq!((read.winner(), read.skipped()), (Ok(1), skipped));
    }
}

#[test]
fn wrong_clock_is_the_median_of_three_and_does_not_make_the_state_old() {
    let mut read = Read::new();
    read.gets([6, 3600, 3601].map(|ahead_s| with_clock(answer(3600), ahead_s)));
    let verdict = read.0.verdict();
    assert_eq!(
        (verdict.clock_ahead_ms, verdict.old_ms),
        (Some(3_600_000), None)
    );

    let mut read = Read::new();
    read.gets([9000, -3600, -3601].map(|ahead_s| with_clock(answer(-3600), ahead_s)));
    assert_eq!(read.0.verdict().clock_ahead_ms, Some(-3_600_000));
}

#[test]
fn one_node_cannot_pass_an_old_state_off_as_a_wrong_clock() {
    let mut read = Read::new();
    read.gets([
        with_clock(answer(3600), 3600),
        with_clock(answer(3600), 0),
        down(),
        down(),
    ]);
    let verdict = read.0.verdict();
    assert_eq!(
        (verdict.clock_ahead_ms, verdict.old_ms),
        (Some(0), Some(3_600_000))
    );
}
