//! Tests how far a node may prune.

use cybermesh_consensus::retention::{Cut, Floors, History, Retention, SizeLimit, WindowClock};
use cybermesh_proto::{Height, TimeUs};
use std::time::Duration;

/// A chain with one block per second.
const KEPT: History = History {
    floors: Floors {
        blocks: Height::ZERO,
        events: Height::ZERO,
    },
    settled: Height::new(10_000),
    now: TimeUs::new(10_000_000_000),
    cut: Cut::NONE,
    validators: 4,
    registry_lag: 128,
};

const DAY: u64 = 86_400;

/// Returns the retention with these windows in seconds.
fn windows(blocks: u64, events: u64) -> Retention {
    Retention {
        blocks: Some(Duration::from_secs(blocks)),
        events: Some(Duration::from_secs(events)),
        ..Retention::FULL_HISTORY
    }
}

fn floors(blocks: u64, events: u64) -> Floors {
    Floors {
        blocks: Height::new(blocks),
        events: Height::new(events),
    }
}

fn time(seconds: u64) -> TimeUs {
    TimeUs::new(seconds.saturating_mul(1_000_000))
}

fn next_floors(retention: Retention, kept: History) -> Floors {
    retention
        .floors(&kept, |height| Ok::<_, ()>(time(height.get())))
        .unwrap()
}

#[test]
fn each_floor_follows_its_window_and_events_outlast_blocks() {
    assert_eq!(next_floors(windows(3000, 6000), KEPT), floors(7000, 4000));
    assert_eq!(next_floors(windows(6000, 3000), KEPT), floors(4000, 4000));
    assert_eq!(
        next_floors(
            Retention {
                events: None,
                ..windows(3000, 1)
            },
            KEPT
        ),
        floors(7000, 0)
    );
    assert_eq!(next_floors(Retention::FULL_HISTORY, KEPT), floors(0, 0));
}

#[test]
fn cut_takes_the_blocks_that_are_older_than_an_hour_before_any_event() {
    // The largest cut takes a quarter of the way to height 7,952. The last hour begins at height
    // 6,400.
    let short_of_space = History {
        cut: SizeLimit::new(Some(1)).step(1000),
        ..KEPT
    };
    assert_eq!(
        next_floors(windows(DAY, DAY), short_of_space),
        floors(1988, 0)
    );

    let few_old_blocks = History {
        floors: floors(6352, 0),
        ..short_of_space
    };
    assert_eq!(
        next_floors(windows(DAY, DAY), few_old_blocks),
        floors(6752, 1988)
    );
}

/// Returns the capacity in seconds, at 10 bytes of blocks and 2 bytes of events a second.
fn capacity(retention: Retention, room: u64) -> u64 {
    retention.capacity(room, 10, 2).as_secs()
}

#[test]
fn capacity_leaves_the_blocks_their_window() {
    // A day of blocks takes 864,000 bytes, which leaves 1,136,000 bytes for events.
    assert_eq!(capacity(windows(DAY, 1), 2_000_000), 568_000);
    assert_eq!(capacity(Retention::FULL_HISTORY, 1_200_000), 100_000);
}

#[test]
fn capacity_leaves_the_blocks_only_an_hour_at_a_size_limit() {
    // The limit aims at 70,000 bytes, of which an hour of blocks takes 36,000.
    let limited = Retention {
        bytes_max: Some(80_000),
        ..windows(DAY, DAY)
    };
    assert_eq!(capacity(limited, u64::MAX), 17_000);
    assert_eq!(
        capacity(limited, 60_000),
        5000,
        "the disk is full before the limit cuts any block"
    );

    let tiny = Retention {
        bytes_max: Some(9600),
        ..limited
    };
    assert_eq!(
        capacity(tiny, u64::MAX),
        700,
        "not even an hour of blocks fits"
    );
    assert_eq!(
        limited.capacity(1, 0, 0).as_secs(),
        u64::MAX,
        "the stores do not grow"
    );
}

#[test]
fn consensus_limits_both_floors() {
    // Every node keeps 2,048 heights.
    assert_eq!(next_floors(windows(1, 1), KEPT), floors(7952, 7952));
    // A node keeps twice the registry lag.
    assert_eq!(
        next_floors(
            windows(1, 1),
            History {
                registry_lag: 2000,
                ..KEPT
            }
        ),
        floors(6000, 6000)
    );
    // The rotation of 100 validators reads 12 windows of 200 views, and one more header.
    assert_eq!(
        next_floors(
            windows(1, 1),
            History {
                validators: 100,
                ..KEPT
            }
        ),
        floors(7599, 7599)
    );
}

/// The times that the window clock gets, in seconds.
struct Reading {
    certified: u64,
    local: u64,
}

/// Steps the clock after one second, and returns the end of the windows in seconds.
fn tick(clock: &mut WindowClock, reading: Reading) -> u64 {
    clock
        .step(
            time(reading.certified),
            time(reading.local),
            Duration::from_secs(1),
        )
        .get()
        / 1_000_000
}

#[test]
fn leap_of_all_clocks_moves_the_windows_at_double_speed_until_the_correction() {
    let mut clock = WindowClock::default();
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 100,
                local: 100
            }
        ),
        100
    );

    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9001,
                local: 9001
            }
        ),
        102
    );
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9002,
                local: 9002
            }
        ),
        104
    );
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9003,
                local: 9003
            }
        ),
        106
    );

    // The clocks are corrected, but block time stays ahead.
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9003,
                local: 104
            }
        ),
        104
    );
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9003,
                local: 105
            }
        ),
        105
    );
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9003,
                local: 106
            }
        ),
        106
    );
}

#[test]
fn windows_follow_a_replay_and_a_local_clock_that_was_behind() {
    let mut clock = WindowClock::default();
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 10,
                local: 9000
            }
        ),
        10
    );
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 5000,
                local: 9000
            }
        ),
        5000
    );
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9000,
                local: 9000
            }
        ),
        9000
    );

    // The local clock is reset, and then corrected.
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9001,
                local: 0
            }
        ),
        0
    );
    assert_eq!(
        tick(
            &mut clock,
            Reading {
                certified: 9001,
                local: 9001
            }
        ),
        9001
    );
}

#[test]
fn floors_of_a_fresh_snapshot_stay() {
    let snapshot = floors(10_000, 9700);
    let cut = SizeLimit::new(Some(1)).step(1000);
    assert_ne!(cut, Cut::NONE);

    assert_eq!(
        next_floors(
            windows(1, 1),
            History {
                floors: snapshot,
                cut,
                ..KEPT
            }
        ),
        snapshot
    );
}
