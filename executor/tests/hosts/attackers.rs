//! Measures how many attempts of synthetic attackers reach sshd, on 50 hosts that have host keys
//! and the shipped policy.

use cybermesh_effects::items::with_labels;
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::event::v1::Event;

use super::{address, key, path};
use crate::tenants::Tenants;

const SSHD: &str = include_str!("../../../deploy/policies/sshd.yaml");

/// The names that an attacker tries.
#[derive(Clone, Copy)]
enum Names {
    Root,
    New,
}

/// Returns the second and the host of each attempt of an attacker who rotates for a day.
fn rotation(hosts: usize, every_s: usize) -> Vec<(usize, usize)> {
    (0..86_400)
        .step_by(every_s)
        .zip((0..hosts).cycle())
        .collect()
}

/// Returns the number of the attempts that no rule stops.
fn reach_sshd(mut tenants: Tenants, attempts: &[(usize, usize)], names: Names) -> usize {
    let (begin_ms, mut reached) = (tenants.now, 0);
    for &(second, host) in attempts {
        tenants.now = begin_ms + 1000 * second as u64;
        if tenants.ban("a", &address()).is_some() || tenants.ban(&path(host), &address()).is_some()
        {
            continue;
        }

        reached += 1;
        let (account, user) = match names {
            Names::Root => ("valid", "root".into()),
            Names::New => ("invalid", format!("user{second}")),
        };
        let failure = Event {
            r#type: "Login.Fail.v1".into(),
            ..tenants.event(&key(host), &address())
        };
        let labels = [
            ("account", account),
            ("detector", "sshd"),
            ("service", "ssh"),
            ("user", &user),
        ];
        assert_eq!(
            tenants.send_as(host, &[with_labels(failure, &labels)]),
            [Code::EventApplied]
        );
    }
    reached
}

#[test]
fn fleet_stops_attackers_unless_they_stay_below_the_count_with_one_host_left_out() {
    let tenants = Tenants::with_hosts(50, SSHD);
    // Each host gets 30 attempts in 5 minutes, and all 50 take 12 hours.
    let in_turn = (0..1500)
        .map(|nth| (nth / 30 * 864 + nth % 30 * 10, nth / 30))
        .collect();
    let attackers = [
        (rotation(1, 10), Names::Root),
        (in_turn, Names::Root),
        (rotation(50, 10), Names::Root),
        (rotation(50, 180), Names::New),
        (rotation(50, 180), Names::Root),
        (rotation(50, 130), Names::Root),
        // These two leave 153 and 152 seconds between the attempts on one host.
        (rotation(3, 51), Names::Root),
        (rotation(2, 76), Names::Root),
    ];

    let results = attackers.map(|(attempts, names)| {
        (
            attempts.len(),
            reach_sshd(tenants.clone(), &attempts, names),
        )
    });
    assert_eq!(
        results,
        [
            (8640, 15),
            (1500, 30),
            (8640, 18),
            (480, 11),
            (480, 480),
            (665, 665),
            (1695, 24),
            (1137, 1137)
        ]
    );
}
